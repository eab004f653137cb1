"""The owners of a topic's partitions, and the lines to them."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import Any

from .._connection.dialler import NEXT_DIAL_S
from .._connection.line import Line
from .._connection.roster import Address, Known, read_members
from .._connection.suspects import PROBE_INTERVAL_S
from .._connection.waiting import to_event_loop
from .._errors import NaradError

#: How long calls wait for an owner's answer to a dial or a probe, from when that began.
_REACH_S = NEXT_DIAL_S
_UINT64 = (1 << 64) - 1


def partition_for_key(key: bytes, partitions: int) -> int:
    """As nodes do it: FNV-1a, the finaliser of MurmurHash3, and then the high bits."""
    value = 0xCBF29CE484222325
    for byte in key:
        value = (value ^ byte) * 0x100000001B3 & _UINT64

    value = (value ^ value >> 33) * 0xFF51AFD7ED558CCD & _UINT64
    value = (value ^ value >> 33) * 0xC4CEB9FE1A85EC53 & _UINT64
    return (value ^ value >> 33) * partitions >> 64


@dataclass(frozen=True)
class Layout:
    """What a node has said about a topic."""

    #: By partition.
    owners: tuple[Known, ...] = ()
    #: The ids of the owners that are dead, or that the node routes around.
    avoided: frozenset[str] = frozenset()
    is_ordered: bool = False
    #: How long a record with an id may be on two ways at once, and the later one does no harm.
    repeat_window_s: float = 0.0


def _read_layout(answer: Any) -> tuple[list[Known], Layout]:
    members = read_members(answer.nodes)
    by_id = {member.id: member for member in members}
    owner_ids = [partition.owner for partition in answer.topic.partitions]
    owners = tuple(by_id.get(node_id) or Known(node_id, "", 0, is_dead=True) for node_id in owner_ids)

    routed_around = set(answer.avoided)
    avoided = frozenset(owner.id for owner in owners if owner.is_dead or owner.id in routed_around)

    # With `dedup_until_done`, a late original could run a finished or cancelled job again.
    settings = answer.topic.settings
    window_ms = 0 if settings.ordered or settings.dedupUntilDone else settings.dedupWindowMs
    return members, Layout(owners, avoided, settings.ordered, window_ms / 1000)


async def look_up(own: Line, topic: str) -> Layout | None:
    found = await own.attempt(lambda node: node.locate(topic), _read_layout)
    if isinstance(found, NaradError):
        return None

    members, layout = found
    own.roster.learn(members, is_whole=False)
    return layout


class OwnerLines:
    """Lines to other nodes than the client's own. A suspect is never dialled or waited for."""

    def __init__(self, own: Line, call_max_s: float) -> None:
        self._own = own
        self._call_max_s = call_max_s
        self.by_address: dict[Address, Line] = {}

    def is_suspect(self, node_id: str) -> bool:
        """Whether the node itself is, and not only a learned address. If so, it is probed."""
        place = self._own.roster.address_of(node_id)
        if place is None or not self._steers_around(place, node_id):
            return False
        return self._own.roster.is_given(place) or self._own.suspects.of_node(node_id) is not None

    async def reach(self, node_id: str, *, waits: bool = True, is_doubted: bool = False) -> Line | None:
        """A line whose connection is open. Otherwise that is dialled, for later calls.

        A doubted node must have answered lately. Then it is used even if it is said to be dead.
        """
        own = self._own
        if own.node_id == node_id and own.open_connection():
            return own

        place = own.roster.address_of(node_id)
        if place is None or (place in own.roster.dead and not is_doubted) or self._steers_around(place, node_id):
            return None

        if place not in self.by_address:
            self.by_address[place] = own.beside(place, self._call_max_s)
        line = self.by_address[place]
        if self._is_ready(line, place, is_doubted):
            return line
        if own.is_lent:
            await to_event_loop()

        # Later calls wait too, since they would overtake the first. None waits beyond this time.
        answering = line.dial_or_probe()
        left_s = line.asked_at + _REACH_S + own.probes.allowance_s - time.monotonic()
        if answering and waits and left_s > 0:
            await asyncio.wait([answering], timeout=left_s)
        return line if self._is_ready(line, place, is_doubted) and not self._steers_around(place, node_id) else None

    async def detour(self, turn: int) -> Line | None:
        """After `turn` failures of a call: each other node in turn, and then the own one."""
        own = self._own
        others = [node_id for node_id in own.roster.ids() if node_id != own.node_id and not self.is_suspect(node_id)]
        at = turn % (len(others) + 1)
        return await self.reach(others[at - 1], is_doubted=True) if at else None

    def _steers_around(self, place: Address, node_id: str) -> bool:
        suspects = self._own.suspects
        if not suspects.by_address or not suspects.at(place, node_id):
            return False

        self._own.probes.probe_suspects(node_id)
        self._own.probes.probe_if_due(place)
        return True

    def _is_ready(self, line: Line, place: Address, is_doubted: bool) -> bool:
        if is_doubted and time.monotonic() - self._own.suspects.contact(place).answered_at > PROBE_INTERVAL_S:
            return False
        return line.open_connection() is not None
