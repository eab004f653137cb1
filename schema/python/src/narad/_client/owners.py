"""The owners of a topic's partitions, and the lines to them."""

from __future__ import annotations

import time
from typing import Any, Optional

from .._connection.line import Line
from .._connection.roster import Known, address, read_members
from .._connection.waiting import to_event_loop
from .._errors import NaradError

#: How long an owner that has failed is left alone.
_REST_S = 10.0
_UINT64 = (1 << 64) - 1

#: By partition. None for one whose owner is dead or has no address.
Owners = list[Optional[Known]]


def partition_for_key(key: bytes, partitions: int) -> int:
    """As nodes do it: FNV-1a, the finaliser of MurmurHash3, and then the high bits."""
    value = 0xCBF29CE484222325
    for byte in key:
        value = (value ^ byte) * 0x100000001B3 & _UINT64

    value = (value ^ value >> 33) * 0xFF51AFD7ED558CCD & _UINT64
    value = (value ^ value >> 33) * 0xC4CEB9FE1A85EC53 & _UINT64
    return (value ^ value >> 33) * partitions >> 64


def _read_owners(answer: Any) -> tuple[list[Known], Owners]:
    members = read_members(answer.nodes)
    alive = {member.id: member for member in members if not member.is_dead and member.addr}
    return members, [alive.get(partition.owner) for partition in answer.topic.partitions]


async def look_up(own: Line, topic: str) -> Owners | None:
    found = await own.attempt(lambda node: node.locate(topic), _read_owners)
    if isinstance(found, NaradError):
        return None

    members, owners = found
    own.roster.learn(members, is_whole=False)
    return owners


class OwnerLines:
    """Behind a proxy no owner answers, so only the first dial to an address is ever waited for."""

    def __init__(self, own: Line, call_max_s: float) -> None:
        self._own = own
        self._call_max_s = call_max_s
        self.by_address: dict[str, Line] = {}
        self._rests_until: dict[str, float] = {}
        self._dials_after: dict[str, float] = {}
        self._awaited_until: dict[str, float] = {}

    def rest(self, owner: str) -> None:
        self._rests_until[owner] = time.monotonic() + _REST_S

    async def reach(self, owner: str, wait_s: float) -> Line | None:
        """A line whose connection is open. Otherwise that is dialled, for later calls."""
        now = time.monotonic()
        try:
            if self._rests_until.get(owner, 0) > now or ((dead := self._own.roster.dead) and address(owner) in dead):
                return None
            is_new = owner not in self.by_address
            if is_new:
                self.by_address[owner] = self._own.beside(owner, self._call_max_s)
        except ValueError:  # no address that can be dialled
            return None

        line = self.by_address[owner]
        if line.open_connection():
            return line
        if is_new:
            self._awaited_until[owner] = now + wait_s

        is_due = self._dials_after.get(owner, 0) <= now
        left_s = self._awaited_until[owner] - now
        if not is_due and left_s <= 0:
            return None
        if self._own.is_lent:
            await to_event_loop()

        if is_due and not line.is_closed:
            self._dials_after[owner] = now + _REST_S
            line.begin_dial()
        if left_s > 0:  # also later calls, which would overtake the first
            await line.wait_for_dial(left_s)
        return line if line.open_connection() else None
