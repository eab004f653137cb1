"""Chooses the node for each poll of a worker.

Acks and the next poll go to the owner of the last records, so that they take no second hop. This
routing to owners begins only after a node has refused an ack. So with one node, nothing is looked
up or dialled.

In a network *split*, a poll's answer names the owners that its node cannot reach. The next poll
then *visits* one of them. That node names the first one in turn, so the worker alternates between
both sides until the split has healed.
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

#: The wait of a poll that carries acks. With no wait at all, an owner that hangs would hold up the
#: answer.
BRIEF_WAIT_MS = 1
#: Only a poll's answer tells that its node is cut off from an owner. So a poll waits longer than
#: this only if the node will end it when the network splits.
PLAIN_WAIT_MAX_MS = 1_000
#: How long a poll waits at one side of a split, and so how long a job can wait at the other.
_VISIT_WAIT_MS = 250
#: The least time between two lookups of a topic's owners.
_LOOKUP_PAUSE_S = 0.1
#: How long the known owners are trusted during a split. No poll carries acks then, so no refusal
#: tells of a move.
_SPLIT_MAX_AGE_S = 1.0


@dataclass
class _TopicState:
    """What the polls of one topic have found out about its owners."""

    layout: TopicLayout = field(default_factory=TopicLayout)
    looked_up_at: float = -math.inf
    #: Whether the owners are to be looked up: at first, and after a node has refused an ack.
    is_stale: bool = True
    #: True for good once a node has refused an ack, because it was not the owner.
    routes_to_owners: bool = False
    #: The owners that the latest answer has named, and the node that gave it.
    unreached: list[str] = field(default_factory=list)
    named_by: str = ""
    #: True from the first visit until the main channel's node names no unreached owner.
    is_split: bool = False
    #: Whether the latest poll without acks was a visit, and whether it brought records.
    was_visit: bool = False
    had_records: bool = False


class PollRouter:
    """Sends each poll of a client's workers to the node that is best placed to answer it."""

    def __init__(self, main: Channel, pool: ChannelPool) -> None:
        self._main = main
        self._pool = pool
        #: The topics of the client's workers.
        self._topics: defaultdict[str, _TopicState] = defaultdict(_TopicState)

    def note_refusal(self, topic: str) -> None:
        """Records that a node has refused an ack, so that the owners are looked up."""
        self._topics[topic].routes_to_owners = True
        self._topics[topic].is_stale = True

    def routes_to_owners(self, topic: str) -> bool:
        """Returns whether this topic's acks should go straight to their owners."""
        return self._topics[topic].routes_to_owners and not self.is_split(topic)

    def is_split(self, topic: str) -> bool:
        """Returns whether this topic's polls alternate between the sides of a split."""
        return topic in self._topics and self._topics[topic].is_split

    async def poll(self, topic: str, send: Callable[[int, Any], Any], wait_ms: int) -> list[Delivery] | NaradError:
        """Makes one attempt of a poll without acks, on the main channel unless a visit is due.

        `send` takes the wait in ms, which may be less than `wait_ms`, and the node.
        """
        state = self._topics[topic]
        visit_channel = None
        if state.unreached:
            visit_channel = await self._channel_to_visit(state)

        if visit_channel and visit_channel is not self._main and not state.is_split:
            state.is_split = True
            log(logging.WARNING, "%s cannot reach %s, so this worker polls both", state.named_by, visit_channel.node_id)
            await self._refresh(topic, state)  # the first acks need to know the owners

        if visit_channel or state.was_visit:
            # A wait at an idle side must not slow down the jobs of a busy one.
            wait_max_ms = BRIEF_WAIT_MS if state.had_records else _VISIT_WAIT_MS
            wait_ms = min(wait_ms, wait_max_ms)
        elif state.unreached:
            # Only an answer tells of the end of a split, so the answer must come soon.
            wait_ms = min(wait_ms, PLAIN_WAIT_MAX_MS)
        state.was_visit = visit_channel is not None
        state.unreached = []

        channel = visit_channel or self._main
        read = partial(self._read_poll, state, channel, read_deliveries)
        result: list[Delivery] | NaradError = await channel.attempt(partial(send, wait_ms), read, wait_ms / 1000)
        if isinstance(result, NaradError) and channel is not self._main:
            result = []  # a node that is cut off may not know the topic or the user yet

        state.had_records = isinstance(result, list) and bool(result)
        return result

    async def poll_with_acks(self, topic: str, partition: int, send: Send, read: Callable[[Any], T]) -> T | None:
        """Makes one attempt of a poll that carries acks for `partition`.

        Returns None if the poll has failed, or was not sent because a visit is due. A visit carries
        no acks.
        """
        state = self._topics[topic]
        if state.unreached and await self._channel_to_visit(state):
            return None

        channel = self._main
        if state.routes_to_owners:
            channel = await self.channel_to_partition(topic, partition)

        result: T | NaradError = await channel.attempt(send, partial(self._read_poll, state, channel, read))
        return None if isinstance(result, NaradError) else result

    async def channel_to_partition(self, topic: str, partition: int) -> Channel:
        """Returns a connected channel to the partition's owner, or else the main channel."""
        owner = await self._find_owner(topic, partition, max_age_s=math.inf)
        if owner == self._main.node_id:
            return self._main

        channel = await self._pool.channel_to(owner, waits=False)
        return channel or self._main

    async def channel_across_split(self, topic: str, partition: int) -> Channel | None:
        """Returns a channel to the partition's owner, or None if that does not answer."""
        owner = await self._find_owner(topic, partition, max_age_s=_SPLIT_MAX_AGE_S)
        return await self._pool.channel_to(owner, verify=True)

    async def _channel_to_visit(self, state: _TopicState) -> Channel | None:
        """Returns a channel to any unreached owner that answers this client, or None."""
        shuffled = random.sample(state.unreached, len(state.unreached))
        for node_id in shuffled:
            channel = await self._pool.channel_to(node_id, verify=True)
            if channel:
                return channel
        return None

    def _read_poll(self, state: _TopicState, channel: Channel, read: Callable[[Any], T], answer: Any) -> T:
        """Records which owners a poll's node cannot reach, and returns `read(answer)`.

        A split ends when the main channel's node names none.
        """
        state.unreached = read_unreached_owners(answer)
        if state.unreached:
            # A channel has no node id after it has given up its node, and passed the poll to main.
            state.named_by = channel.node_id or self._main.node_id
        elif channel is self._main:
            state.is_split = False
        return read(answer)

    async def _find_owner(self, topic: str, partition: int, max_age_s: float) -> str:
        """Returns the id of the partition's owner, or "" if that is not known.

        The owners are looked up first if the last lookup is older than `max_age_s`. After a refused
        ack (`is_stale`), the short `_LOOKUP_PAUSE_S` is the limit instead.
        """
        state = self._topics[topic]
        if state.is_stale:
            max_age_s = _LOOKUP_PAUSE_S
        if time.monotonic() - state.looked_up_at >= max_age_s:
            await self._refresh(topic, state)

        owners = state.layout.owners
        return owners[partition].id if partition < len(owners) else ""

    async def _refresh(self, topic: str, state: _TopicState) -> None:
        """Looks up the topic's owners. If that fails, the former ones stay and count as fresh."""
        state.is_stale = False
        state.looked_up_at = time.monotonic()

        layout = await look_up_layout(self._main, topic)
        if layout:
            state.layout = layout
