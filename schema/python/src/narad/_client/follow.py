"""Sends a worker's acks and its next poll to the owner of its last records, so that they take no second hop.

A topic is followed only after a node has refused an ack. So with one node, nothing is looked up or dialled.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar

from .._connection.connection import Send
from .._connection.line import Line
from .._errors import NaradError
from .owners import OwnerLines, Owners, look_up

T = TypeVar("T")

#: A worker's one poll must not hang with an owner. Its lines are its own, since such a timeout ends the connection.
_CALL_MAX_S = 2.0
#: The least time between two lookups of a topic's owners.
_LOOKUP_PAUSE_S = 0.1


@dataclass
class _Topic:
    owners: Owners = field(default_factory=list)
    asked: float = -math.inf
    is_stale: bool = True


class Follower:
    def __init__(self, own: Line) -> None:
        self._own = own
        self.lines = OwnerLines(own, _CALL_MAX_S)
        self._topics: dict[str, _Topic] = {}

    def note_refusal(self, topic: str) -> None:
        """A node has not taken an ack that seemed to be for it."""
        self._topics.setdefault(topic, _Topic()).is_stale = True

    def is_followed(self, topic: str) -> bool:
        return topic in self._topics

    async def attempt(self, topic: str, partition: int, send: Send, read: Callable[[Any], T]) -> T | NaradError:
        """At the partition's owner if that can be reached at once, or else at the client's own node."""
        found = await self._line_to_owner(topic, partition) if topic in self._topics else None
        if found is None:
            return await self._own.attempt(send, read)

        owner, line = found
        result = await line.attempt(send, read)
        if isinstance(result, NaradError):
            self.lines.rest(owner)
        return result

    async def _line_to_owner(self, topic: str, partition: int) -> tuple[str, Line] | None:
        known = self._topics[topic]
        if known.is_stale and time.monotonic() - known.asked >= _LOOKUP_PAUSE_S:
            known.is_stale = False
            known.asked = time.monotonic()
            known.owners = await look_up(self._own, topic) or known.owners

        owner = known.owners[partition] if partition < len(known.owners) else None
        if owner is None or self._own.leads_to(owner.id):
            return None
        line = await self.lines.reach(owner.addr, 0)
        return (owner.addr, line) if line else None
