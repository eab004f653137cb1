"""Chooses the node for each poll of a worker.

Acks and the next poll go to the owner of the last records, so that they take no second hop. A topic
is followed only after a node has refused an ack. So with one node, nothing is looked up or dialled.

If an answer names owners that its node cannot reach, the next poll visits one of them. That one
names the first in turn, so the worker alternates between both sides of a cut until it has healed.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from .._connection.channel import Channel
from .._connection.connection import Send
from .._errors import NaradError
from .._process.green import log
from .._records import Delivery, read_deliveries, read_unreached_owners
from .owners import ChannelPool, TopicLayout, look_up_layout

T = TypeVar("T")

#: A poll with acks waits so long. With no wait at all, a hanging owner would hold the answer up.
BRIEF_WAIT_MS = 1
#: Only a poll's answer tells that its node is cut off from an owner. So a poll waits longer than
#: this only if the node will end it at a cut.
PLAIN_WAIT_MAX_MS = 1_000
#: How long a poll waits at one side of a cut, and so how long a job can wait at the other.
_VISIT_WAIT_MS = 250
#: A worker's one poll must not hang with an owner that is too old to report its stalled disk. Its
#: lines are its own, since such a timeout ends the connection.
_CALL_MAX_S = 2.0
#: The least time between two lookups of a topic's owners.
_LOOKUP_PAUSE_S = 0.1
#: During a cut no poll carries acks, so no refusal tells of a move. The owners are trusted so long.
_CUT_MAX_AGE_S = 1.0


@dataclass
class _Topic:
    layout: TopicLayout = field(default_factory=TopicLayout)
    looked_up_at: float = -math.inf
    is_stale: bool = True
    routes_to_owners: bool = False
    #: The owners that the latest answer has named, and the node that gave it.
    unreached: list[str] = field(default_factory=list)
    named_by: str = ""
    #: From the first visit until the client's own node names nobody.
    is_split: bool = False
    was_visit: bool = False
    had_records: bool = False


class PollRouter:
    def __init__(self, main: Channel, shared_pool: ChannelPool) -> None:
        self._main = main
        self._shared_pool = shared_pool
        self.channels = ChannelPool(main, _CALL_MAX_S)
        #: Those of the client's workers.
        self._topics: defaultdict[str, _Topic] = defaultdict(_Topic)

    def note_refusal(self, topic: str) -> None:
        """A node has not taken an ack that seemed to be for it."""
        self._topics[topic].routes_to_owners = True
        self._topics[topic].is_stale = True

    def routes_to_owners(self, topic: str) -> bool:
        return self._topics[topic].routes_to_owners and not self.is_split(topic)

    def is_split(self, topic: str) -> bool:
        return topic in self._topics and self._topics[topic].is_split

    async def poll(self, topic: str, send: Callable[[int, Any], Any], wait_ms: int) -> list[Delivery] | NaradError:
        """One attempt of a poll without acks. `send` takes its wait, and the node."""
        known = self._topics[topic]
        visited = await self._line_to_visit(known) if known.unreached else None
        if visited and visited is not self._main and not known.is_split:
            known.is_split = True
            log(logging.WARNING, "%s cannot reach %s, so this worker polls both", known.named_by, visited.node_id)
            await self._refresh(topic, known)  # the first acks must find the owners known

        # An idle side must not slow down the jobs of a busy one.
        if visited or known.was_visit:
            wait_ms = min(wait_ms, BRIEF_WAIT_MS if known.had_records else _VISIT_WAIT_MS)
        elif wait_ms > PLAIN_WAIT_MAX_MS and (known.unreached or not self._will_hear_of_cut()):
            wait_ms = PLAIN_WAIT_MAX_MS
        known.was_visit = visited is not None
        known.unreached = []

        channel = visited or self._main
        read = partial(self._read, known, channel, read_deliveries)
        result: list[Delivery] | NaradError = await channel.attempt(partial(send, wait_ms), read, wait_ms / 1000)
        if isinstance(result, NaradError) and channel is not self._main:
            result = []  # a node that is cut off may not know the topic or the user yet
        known.had_records = isinstance(result, list) and bool(result)
        return result

    async def poll_with_acks(self, topic: str, partition: int, send: Send, read: Callable[[Any], T]) -> T | None:
        """One attempt. None if it has failed, or a visit is due, which carries no acks."""
        known = self._topics[topic]
        if known.unreached and await self._line_to_visit(known):
            return None

        channel = await self.channel_to_partition(topic, partition) if known.routes_to_owners else self._main
        result: T | NaradError = await channel.attempt(send, partial(self._read, known, channel, read))
        return None if isinstance(result, NaradError) else result

    async def channel_to_partition(self, topic: str, partition: int) -> Channel:
        """To the partition's owner if that can be reached at once, or else the own line."""
        owner = await self._owner(topic, partition, math.inf)
        if owner == self._main.node_id:
            return self._main
        return await self.channels.channel_to(owner, waits=False) or self._main

    async def channel_across_split(self, topic: str, partition: int) -> Channel | None:
        owner = await self._owner(topic, partition, _CUT_MAX_AGE_S)
        return await self._shared_pool.channel_to(owner, verify=True)

    def _will_hear_of_cut(self) -> bool:
        connection = self._main.current_connection()
        return bool(connection and connection.members_stamp) or self._main.known_nodes.is_single_node()

    async def _line_to_visit(self, known: _Topic) -> Channel | None:
        for node_id in random.sample(known.unreached, len(known.unreached)):
            if channel := await self._shared_pool.channel_to(node_id, verify=True):
                return channel
        return None

    def _read(self, known: _Topic, channel: Channel, read: Callable[[Any], T], answer: Any) -> T:
        known.unreached = read_unreached_owners(answer)
        if known.unreached:
            known.named_by = channel.node_id or self._main.node_id
        elif channel is self._main:
            known.is_split = False
        return read(answer)

    async def _owner(self, topic: str, partition: int, max_age_s: float) -> str:
        """Its id, or "" if that is not known."""
        known = self._topics[topic]
        if time.monotonic() - known.looked_up_at >= (_LOOKUP_PAUSE_S if known.is_stale else max_age_s):
            await self._refresh(topic, known)

        owners = known.layout.owners
        return owners[partition].id if partition < len(owners) else ""

    async def _refresh(self, topic: str, known: _Topic) -> None:
        known.is_stale = False
        known.looked_up_at = time.monotonic()
        known.layout = await look_up_layout(self._main, topic) or known.layout
