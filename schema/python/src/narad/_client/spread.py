"""Sends records to their topic's owners, so that a cluster takes what its nodes take.

A record with a key or an id goes to its partition's owner. The others take turns, which begin at any owner, for
producers that send little. The client's own line takes the share of every owner that it cannot reach.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Optional

from .._connection.line import Line
from .._connection.roster import Known
from .._connection.waiting import to_event_loop
from .._records import Fields
from .batching import size_bytes
from .owners import OwnerLines, Owners, look_up, partition_for_key

#: What an owner gets for each of its partitions in one round: enough for large writes.
_TURN_BYTES = 1 << 20
#: The owners are looked up again after this long, since no answer of an old owner tells of a new one.
_MAX_AGE_S = 1.0
#: The same for records with a key, while no answer shows that they took a detour.
_KEYED_MAX_AGE_S = 30.0
#: How long a call waits for a new connection.
_REACH_S = 0.5
#: To hash a longer key here takes more time than the detour does.
_KEY_MAX_BYTES = 256
#: Beyond so many topics the turns start anew, which forgets the deleted ones.
_TOPICS_MAX = 4_096

#: An owner's address and line. None stands for the client's own line.
Route = Optional[tuple[str, Line]]


@dataclass
class _Turns:
    #: The partition whose owner is next.
    at: int = field(default_factory=lambda: random.getrandbits(16))
    taken_bytes: int = 0
    owners: Owners = field(default_factory=list)
    #: The addresses of the owners that live, by partition; none if there is only one.
    addresses: list[str] = field(default_factory=list)
    asked: float | None = None
    #: A record with a key was not stored by the node that it was sent to.
    is_stale: bool = False
    #: Calls wait for the first lookup in their order.
    first_lookup: asyncio.Lock | None = None


class Spread:
    def __init__(self, own: Line) -> None:
        self._own = own
        self._topics: dict[str, _Turns] = {}
        self.lines = OwnerLines(own, math.inf)

    async def owner_for(self, topic: str, items: list[Fields]) -> Route:
        """For records without key and id."""
        turns = self._turns(topic)
        is_over = turns.taken_bytes >= _TURN_BYTES
        turns.taken_bytes = size_bytes(items) + (0 if is_over else turns.taken_bytes)
        turns.at += is_over
        at = turns.at

        if turns.asked is None or is_over:
            await self._refresh(topic, turns, _MAX_AGE_S)
        return await self._reach(turns.addresses[at % len(turns.addresses)]) if turns.addresses else None

    async def by_owner(self, topic: str, items: list[Fields]) -> dict[Route, list[int]]:
        """The indexes of the records that take each route, in their order."""
        turns = self._turns(topic)
        await self._refresh(topic, turns, _MAX_AGE_S if turns.is_stale else _KEYED_MAX_AGE_S)

        owners = turns.owners
        first = owners[0] if owners else None
        if not turns.addresses and (first is None or self._own.leads_to(first.id)):
            return {None: list(range(len(items)))}

        routes: dict[Known | None, Route] = {None: None}
        groups = defaultdict(list)
        for index, item in enumerate(items):
            key = item.get("key", item.get("dedupId"))
            owner = None
            if key is not None and len(key) <= _KEY_MAX_BYTES:
                owner = owners[partition_for_key(key, len(owners))]

            if owner and owner not in routes:
                routes[owner] = None if self._own.leads_to(owner.id) else await self._reach(owner.addr)
            groups[routes[owner]].append(index)
        return groups

    def note_detour(self, topic: str) -> None:
        self._turns(topic).is_stale = True

    async def _reach(self, owner: str) -> Route:
        line = await self.lines.reach(owner, _REACH_S)
        return (owner, line) if line else None

    def _turns(self, topic: str) -> _Turns:
        if len(self._topics) > _TOPICS_MAX:
            self._topics.clear()
        return self._topics.get(topic) or self._topics.setdefault(topic, _Turns())

    async def _refresh(self, topic: str, turns: _Turns, max_age_s: float) -> None:
        if turns.asked is None:
            if self._own.is_lent:
                await to_event_loop()
            turns.first_lookup = turns.first_lookup or asyncio.Lock()
            async with turns.first_lookup:
                if turns.asked is None:
                    await self._look_up(topic, turns)
                    turns.asked = time.monotonic()
        elif time.monotonic() - turns.asked >= max_age_s:
            turns.asked = time.monotonic()
            await self._look_up(topic, turns)

    async def _look_up(self, topic: str, turns: _Turns) -> None:
        if (owners := await look_up(self._own, topic)) is None:
            return
        turns.owners = owners
        turns.is_stale = False

        # With one owner there is nothing to spread, and a change of route would let records overtake others.
        addresses = [owner.addr for owner in owners if owner]
        turns.addresses = addresses if len(set(addresses)) > 1 else []
