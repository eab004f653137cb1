"""The owners of a topic's partitions, and the channels to them.

The *main channel* leads to whichever node answers, and that node can pass calls on to any owner. A
*suspect* is a node or an address that the client avoids until it has answered a probe as healthy.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from .._connection.channel import Channel
from .._connection.connector import NEXT_DIAL_S
from .._connection.known_nodes import Address, KnownNode, read_members
from .._connection.suspects import PROBE_INTERVAL_S
from .._connection.waiting import switch_to_event_loop
from .._errors import NaradError

#: How long calls wait for an owner to answer a dial or a probe, counted from the start of that.
_OWNER_WAIT_S = NEXT_DIAL_S
_UINT64 = (1 << 64) - 1


def partition_for_key(key: bytes, partitions: int) -> int:
    """Returns the partition of a key, computed as the nodes do it.

    The hash is FNV-1a followed by the finaliser of MurmurHash3, and its high bits choose the
    partition.
    """
    value = 0xCBF29CE484222325
    for byte in key:
        value = (value ^ byte) * 0x100000001B3 & _UINT64

    value = (value ^ value >> 33) * 0xFF51AFD7ED558CCD & _UINT64
    value = (value ^ value >> 33) * 0xC4CEB9FE1A85EC53 & _UINT64
    return (value ^ value >> 33) * partitions >> 64


@dataclass(frozen=True)
class TopicLayout:
    """A topic's owners, and the settings that matter for routing, as a node has reported them."""

    #: The owner of each partition, by its number.
    owners: tuple[KnownNode, ...] = ()
    #: The ids of the owners that are dead, or that the node routes around.
    avoided: frozenset[str] = frozenset()
    is_ordered: bool = False
    #: For how long a record with a dedup id may be sent twice at once without harm. It is the dedup
    #: window, but 0 for an ordered or `dedup_until_done` topic.
    repeat_window_s: float = 0.0


def _read_layout(answer: Any) -> tuple[list[KnownNode], TopicLayout]:
    """Converts the answer of `locate` into the nodes that it lists and the topic's layout."""
    members = read_members(answer.nodes)
    by_id = {member.id: member for member in members}

    owners = []
    for partition in answer.topic.partitions:
        owner = by_id.get(partition.owner)
        if owner is None:  # an owner that the answer does not list counts as dead
            owner = KnownNode(partition.owner, addr="", incarnation=0, is_dead=True)
        owners.append(owner)

    routed_around = set(answer.avoided)
    avoided = frozenset(owner.id for owner in owners if owner.is_dead or owner.id in routed_around)

    # A window of 0 forbids sending a record again while its first call is open. An ordered topic
    # allows a key in only one call at a time. With `dedup_until_done`, a first call that arrives
    # late could run a finished or cancelled job again.
    settings = answer.topic.settings
    window_ms = 0 if settings.ordered or settings.dedupUntilDone else settings.dedupWindowMs
    return members, TopicLayout(tuple(owners), avoided, settings.ordered, window_ms / 1000)


async def look_up_layout(main: Channel, topic: str) -> TopicLayout | None:
    """Asks the main channel's node for a topic's layout. Returns None if that one attempt fails.

    The owners in the answer are added to the known nodes.
    """
    found = await main.attempt(lambda node: node.locate(topic), _read_layout)
    if isinstance(found, NaradError):
        return None

    members, layout = found
    main.known_nodes.update(members, is_complete=False)
    return layout


class ChannelPool:
    """Keeps a channel to each node other than the main channel's.

    It never dials or waits for a suspect.
    """

    def __init__(self, main: Channel) -> None:
        self._main = main
        self.by_address: dict[Address, Channel] = {}

    def probe_and_list_suspects(self, node_ids: Iterable[str]) -> list[str]:
        """Starts the due probes of these nodes, and returns those that are suspects.

        A node is probed but not returned if the suspicion is only against an address that the user
        has not named, since behind a proxy such an address never answers.
        """
        main = self._main
        suspect_ids = []
        for node_id in node_ids:
            address = main.known_nodes.address_of(node_id)
            if address is None or not main.suspects.for_address(address, node_id):
                continue

            self._probe_if_due(address, node_id)
            if main.known_nodes.is_seed(address) or main.suspects.for_node(node_id):
                suspect_ids.append(node_id)
        return suspect_ids

    async def channel_to(self, node_id: str, *, waits: bool = True, verify: bool = False) -> Channel | None:
        """Returns a connected channel to this node, or None if there is none in time.

        A missing connection is dialled, which also serves later calls. With `waits`, this call
        waits briefly for that. With `verify`, the node must have answered lately, and is then used
        even if the cluster lists it as dead. For the main channel's node, that channel is returned
        without any check but that it is connected.
        """
        main = self._main
        if main.node_id == node_id and main.current_connection():
            return main

        address = main.known_nodes.address_of(node_id)
        if address is None:
            return None
        if address in main.known_nodes.dead and not verify:
            return None
        if main.suspects.by_address and main.suspects.for_address(address, node_id):
            self._probe_if_due(address, node_id)
            return None

        if address not in self.by_address:
            self.by_address[address] = main.add_node_channel(address)
        channel = self.by_address[address]
        if self._is_ready(channel, address, verify):
            return channel

        if main.is_detached:  # this is a blocking caller's thread, which can start no task
            await switch_to_event_loop()

        # Later calls wait too, or they would overtake the first. All of them share one deadline.
        answering = channel.dial_or_probe()
        deadline = channel.asked_at + _OWNER_WAIT_S + main.probes.latency_margin_s
        left_s = deadline - time.monotonic()
        if answering and waits and left_s > 0:
            await asyncio.wait([answering], timeout=left_s)

        if not self._is_ready(channel, address, verify):
            return None
        if main.suspects.for_address(address, node_id):  # the node may have answered as unhealthy
            self._probe_if_due(address, node_id)
            return None
        return channel

    async def channel_for_retry(self, failures: int) -> Channel | None:
        """Returns the channel for a call after `failures` failures, or None for the main one.

        Retries go to each of the other healthy nodes in turn, and then to the main channel again.
        """
        main = self._main
        others = [node_id for node_id in main.known_nodes.ids() if node_id != main.node_id]
        suspect_ids = self.probe_and_list_suspects(others)
        healthy = [node_id for node_id in others if node_id not in suspect_ids]

        position = failures % (len(healthy) + 1)
        if position == 0:
            return None
        return await self.channel_to(healthy[position - 1], verify=True)

    def _probe_if_due(self, address: Address, node_id: str) -> None:
        """Starts the due probes of `address`, and of the node's other suspect addresses."""
        self._main.probes.probe_suspects(node_id)
        self._main.probes.probe_if_due(address)

    def _is_ready(self, channel: Channel, address: Address, verify: bool) -> bool:
        """Returns whether the channel is connected and, with `verify`, answered lately."""
        if verify:
            silent_s = time.monotonic() - self._main.suspects.contact(address).answered_at
            if silent_s > PROBE_INTERVAL_S:
                return False
        return channel.current_connection() is not None
