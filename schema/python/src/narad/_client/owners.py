"""The owners of a topic's partitions, and the lines to them."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import Any

from .._connection.channel import Channel
from .._connection.connector import NEXT_DIAL_S
from .._connection.known_nodes import Address, KnownNode, read_members
from .._connection.suspects import PROBE_INTERVAL_S
from .._connection.waiting import switch_to_event_loop
from .._errors import NaradError

#: How long calls wait for an owner's answer to a dial or a probe, from when that began.
_OWNER_WAIT_S = NEXT_DIAL_S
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
class TopicLayout:
    """What a node has said about a topic."""

    #: By partition.
    owners: tuple[KnownNode, ...] = ()
    #: The ids of the owners that are dead, or that the node routes around.
    avoided: frozenset[str] = frozenset()
    is_ordered: bool = False
    #: How long a record with an id may be on two ways at once, and the later one does no harm.
    repeat_window_s: float = 0.0


def _read_layout(answer: Any) -> tuple[list[KnownNode], TopicLayout]:
    members = read_members(answer.nodes)
    by_id = {member.id: member for member in members}
    owner_ids = [partition.owner for partition in answer.topic.partitions]
    owners = tuple(by_id.get(node_id) or KnownNode(node_id, "", 0, is_dead=True) for node_id in owner_ids)

    routed_around = set(answer.avoided)
    avoided = frozenset(owner.id for owner in owners if owner.is_dead or owner.id in routed_around)

    # With `dedup_until_done`, a late original could run a finished or cancelled job again.
    settings = answer.topic.settings
    window_ms = 0 if settings.ordered or settings.dedupUntilDone else settings.dedupWindowMs
    return members, TopicLayout(owners, avoided, settings.ordered, window_ms / 1000)


async def look_up_layout(main: Channel, topic: str) -> TopicLayout | None:
    found = await main.attempt(lambda node: node.locate(topic), _read_layout)
    if isinstance(found, NaradError):
        return None

    members, layout = found
    main.known_nodes.update(members, is_complete=False)
    return layout


class ChannelPool:
    """Lines to other nodes than the client's own. A suspect is never dialled or waited for."""

    def __init__(self, main: Channel, call_max_s: float) -> None:
        self._main = main
        self._call_max_s = call_max_s
        self.by_address: dict[Address, Channel] = {}

    def is_suspect(self, node_id: str) -> bool:
        """Whether the node itself is, and not only a learned address. If so, it is probed."""
        address = self._main.known_nodes.address_of(node_id)
        if address is None or not self._steers_around(address, node_id):
            return False
        return self._main.known_nodes.is_seed(address) or self._main.suspects.for_node(node_id) is not None

    async def channel_to(self, node_id: str, *, waits: bool = True, verify: bool = False) -> Channel | None:
        """A line whose connection is open. Otherwise that is dialled, for later calls.

        A doubted node must have answered lately. Then it is used even if it is said to be dead.
        """
        main = self._main
        if main.node_id == node_id and main.current_connection():
            return main

        address = main.known_nodes.address_of(node_id)
        if (
            address is None
            or (address in main.known_nodes.dead and not verify)
            or self._steers_around(address, node_id)
        ):
            return None

        if address not in self.by_address:
            self.by_address[address] = main.add_node_channel(address, self._call_max_s)
        channel = self.by_address[address]
        if self._is_ready(channel, address, verify):
            return channel
        if main.is_detached:
            await switch_to_event_loop()

        # Later calls wait too, since they would overtake the first. None waits beyond this time.
        answering = channel.dial_or_probe()
        left_s = channel.asked_at + _OWNER_WAIT_S + main.probes.latency_margin_s - time.monotonic()
        if answering and waits and left_s > 0:
            await asyncio.wait([answering], timeout=left_s)
        return (
            channel if self._is_ready(channel, address, verify) and not self._steers_around(address, node_id) else None
        )

    async def channel_for_retry(self, failures: int) -> Channel | None:
        """After `turn` failures of a call: each other node in turn, and then the own one."""
        main = self._main
        next_discovered = [
            node_id for node_id in main.known_nodes.ids() if node_id != main.node_id and not self.is_suspect(node_id)
        ]
        at = failures % (len(next_discovered) + 1)
        return await self.channel_to(next_discovered[at - 1], verify=True) if at else None

    def _steers_around(self, address: Address, node_id: str) -> bool:
        suspects = self._main.suspects
        if not suspects.by_address or not suspects.for_address(address, node_id):
            return False

        self._main.probes.probe_suspects(node_id)
        self._main.probes.probe_if_due(address)
        return True

    def _is_ready(self, channel: Channel, address: Address, verify: bool) -> bool:
        if verify and time.monotonic() - self._main.suspects.contact(address).answered_at > PROBE_INTERVAL_S:
            return False
        return channel.current_connection() is not None
