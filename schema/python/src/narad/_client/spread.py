"""Spreads records without a key over their topic's owners, so that a cluster takes what its nodes take.

The turns begin at any owner, for producers that send little. The client's own line takes the share of every owner
that it cannot reach.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass, field
from typing import Any

from .._connection.line import Line
from .._connection.roster import Known, address, read_members
from .._connection.waiting import to_event_loop, within
from .._errors import NaradError
from .._records import Fields
from .batching import size_bytes

#: What an owner gets for each of its partitions in one round: enough for large writes.
_TURN_BYTES = 1 << 20
#: The owners are looked up again after this long, since no answer of an old owner tells of a new one.
_MAX_AGE_S = 1.0
#: How long a call waits for a new connection, and how long an owner that has failed is left alone.
_REACH_S = 0.5
_REST_S = 10.0
#: Beyond so many topics the turns start anew, which forgets the deleted ones.
_TOPICS_MAX = 4_096


@dataclass
class _Turns:
    #: The partition whose owner is next.
    at: int = field(default_factory=lambda: random.getrandbits(16))
    taken_bytes: int = 0
    #: By partition, of those that live.
    owners: list[str] = field(default_factory=list)
    asked: float | None = None
    #: Calls wait for the first lookup in their order.
    first_lookup: asyncio.Lock | None = None


def _read_owners(answer: Any) -> tuple[list[Known], list[str]]:
    alive = {node.id: node.addr for node in answer.nodes if node.status != "dead" and node.addr}
    owners = [alive[one.owner] for one in answer.topic.partitions if one.owner in alive]
    # With one owner there is nothing to spread, and a change of route would let records overtake others.
    return read_members(answer.nodes), owners if len(set(owners)) > 1 else []


class Spread:
    def __init__(self, own: Line) -> None:
        self._own = own
        self._topics: dict[str, _Turns] = {}
        self._lines: dict[str, Line] = {}
        self._rests_until: dict[str, float] = {}

    def lines(self) -> list[Line]:
        """All of the client's lines."""
        return [self._own, *self._lines.values()]

    async def owner_for(self, topic: str, items: list[Fields]) -> tuple[str, Line] | None:
        """The address and line for these records. None stands for the client's own line."""
        if [item for item in items if "key" in item or "dedupId" in item]:
            return None
        if len(self._topics) > _TOPICS_MAX:
            self._topics.clear()
        turns = self._topics.get(topic) or self._topics.setdefault(topic, _Turns())
        is_over = turns.taken_bytes >= _TURN_BYTES
        turns.taken_bytes = size_bytes(items) + (0 if is_over else turns.taken_bytes)
        turns.at += is_over
        at = turns.at
        if turns.asked is None:
            if self._own.is_lent:
                await to_event_loop()
            turns.first_lookup = turns.first_lookup or asyncio.Lock()
            async with turns.first_lookup:
                if turns.asked is None:
                    await self._look_up(topic, turns)
                    turns.asked = time.monotonic()
        elif is_over and time.monotonic() - turns.asked >= _MAX_AGE_S:
            turns.asked = time.monotonic()
            await self._look_up(topic, turns)
        if not turns.owners:
            return None
        owner = turns.owners[at % len(turns.owners)]
        if self._rests_until.get(owner, 0) > time.monotonic():
            return None
        line = await self._reach(owner)
        return (owner, line) if line else None

    async def _look_up(self, topic: str, turns: _Turns) -> None:
        found = await self._own.attempt(lambda node: node.locate(topic), _read_owners)
        if not isinstance(found, NaradError):
            members, turns.owners = found
            self._own.roster.learn(members, is_whole=False)

    def rest(self, owner: str) -> None:
        self._rests_until[owner] = time.monotonic() + _REST_S

    async def _reach(self, owner: str) -> Line | None:
        try:
            if (dead := self._own.roster.dead) and address(owner) in dead:
                return None
            line = self._lines.get(owner) or self._lines.setdefault(owner, self._own.beside(owner))
            if line.open_connection():
                return line
            if self._own.is_lent:
                await to_event_loop()
            if not isinstance(await within(_REACH_S, line.connected()), NaradError):
                return line
        except (asyncio.TimeoutError, ValueError):
            pass
        self.rest(owner)
        return None
