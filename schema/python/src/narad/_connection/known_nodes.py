"""The nodes that a client knows of, and whether the node at an address belongs to its cluster.

An address is a *seed* if the user has named it, and *discovered* if only the cluster has.

Behind a tunnel, or after a node has left, a member's address can lead to another cluster with the
same names of nodes and topics. So the node there must show the cluster's id. Where an id is
missing, as while a node is founding or joining, its *incarnation* is compared instead: a number that
a node gets anew at each start.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from .._views import enumerant

Address = tuple[str, int]

_DEFAULT_PORT = 7420
_ADDRESS = re.compile(
    r"(?:\[(?P<ipv6>[\w:.%]+)\]"
    r"|(?P<name>(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?))"
    r"(?::(?P<port>\d{1,5}))?"
)
#: The most members that are remembered. No cluster has as many.
_MEMBERS_MAX = 256


def parse_address(server: str) -> Address:
    """Splits "host:port" or "[ipv6]:port" into host and port. The port may be left out."""
    found = _ADDRESS.fullmatch(server.strip())
    if found:
        host = found["ipv6"] or found["name"]
        port = int(found["port"] or _DEFAULT_PORT)
        if 0 < port < 1 << 16:
            return host, port

    raise ValueError(f"{server!r} is not HOST:PORT")


def format_address(address: Address) -> str:
    """Returns the address as "host:port"."""
    host, port = address
    return f"{host}:{port}"


class KnownNode(NamedTuple):
    """A member of the cluster, as a node has listed it."""

    id: str
    addr: str
    #: Tells apart nodes that have had the same id. It is 0 if it is not known.
    incarnation: int
    is_dead: bool = False


def read_members(members: Any) -> list[KnownNode]:
    """Converts the schema's list of members."""
    nodes = []
    for member in members:
        is_dead = enumerant(member.status) == "dead"
        nodes.append(KnownNode(member.id, member.addr, member.incarnation, is_dead))
    return nodes


class KnownNodes:
    """The seed addresses that the user has named, and the members that nodes have listed.

    The channels of several threads share it. So its tables are replaced, and never grow in place.
    """

    def __init__(self, seeds: list[Address]) -> None:
        #: The addresses that the user has named, each with the node that last answered there.
        self._seeds: dict[Address, str | None] = dict.fromkeys(seeds)
        #: The address and the incarnation of each member, by its id.
        self._members: dict[str, tuple[Address, int]] = {}
        #: Whether `_members` is the whole cluster, and not only the owners of some topics.
        self._is_complete = False
        #: The cluster's id, or 0 until the node at a seed has reported one.
        self._cluster_id = 0
        #: Where among the discovered addresses `next_discovered` goes on.
        self._rotation = 0
        #: The addresses of dead members, where a call would only wait for its deadline.
        self.dead: frozenset[Address] = frozenset()

    def update(self, members: list[KnownNode], is_complete: bool) -> None:
        """Adds these members, or replaces all members if the list `is_complete`."""
        if not members:  # a node that is joining knows nobody yet
            is_complete = False

        known: dict[str, tuple[Address, int]] = {}
        dead: set[Address] = set()
        if not is_complete:
            known = self._members.copy()
            dead = set(self.dead)

        alive: set[Address] = set()
        for member in members:
            if member.id not in known and len(known) >= _MEMBERS_MAX:
                continue

            with contextlib.suppress(ValueError):  # after a restore a member has no address
                address = parse_address(member.addr)
                known[member.id] = address, member.incarnation
                if member.is_dead:
                    dead.add(address)
                else:
                    alive.add(address)

        self._members = known
        self._is_complete |= is_complete
        self.dead = frozenset(dead - alive)  # a living member may have a dead one's address

    def is_seed(self, address: Address) -> bool:
        """Returns whether the user has named this address."""
        return address in self._seeds

    def has_several_nodes(self) -> bool:
        """Returns whether there may be more than one node to choose from."""
        if len(self._members) > 1:
            return True

        # A seed that has never answered counts as a node of its own.
        seed_nodes = {node_id or address for address, node_id in self._seeds.items()}
        return len(seed_nodes) > 1

    def ids(self) -> list[str]:
        """Returns the ids of the known members."""
        return list(self._members)

    def address_of(self, node_id: str) -> Address | None:
        """Returns the address that a member advertises, or None if it is not known."""
        member = self._members.get(node_id)
        return member[0] if member else None

    def node_at(self, address: Address) -> str | None:
        """Returns the id of the node that is expected at this address, or None."""
        last_answered = self._seeds.get(address)
        if last_answered:
            return last_answered

        for node_id, (member_address, _) in self._members.items():
            if member_address == address:
                return node_id
        return None

    def next_discovered(self, max_count: int, is_suspect: Callable[[Address], bool] = lambda _: False) -> list[Address]:
        """Returns up to `max_count` discovered addresses. The next call begins further along.

        Dead members come after the living ones, and suspects last.
        """
        discovered = [address for address, _ in self._members.values() if address not in self._seeds]
        start = self._rotation % max(len(discovered), 1)
        self._rotation += max_count

        rotated = discovered[start:] + discovered[:start]
        rotated.sort(key=lambda address: (is_suspect(address), address in self.dead))
        return rotated[:max_count]

    def try_register(self, address: Address, node_id: str, incarnation: int, cluster_id: int) -> bool:
        """Returns whether the node at `address` may be used, and if so records it for a seed.

        `cluster_id` is the id that the node has reported, or 0. A node that does not seem to be
        ours is refused at a discovered address. At a seed it is accepted, since the user's address
        says which cluster is meant, unless our cluster's id is known and the seed's former node has
        left that cluster.

        The old members are forgotten only if two cluster ids differ. Without both ids only the
        incarnation differs, as it also does after a restart.
        """
        seems_ours = self._is_of_our_cluster(address, incarnation, cluster_id)
        if address not in self._seeds:
            return seems_ours

        if not seems_ours and self._cluster_id:
            if self._has_seed_left(address):
                return False
            if cluster_id:
                self._members = {}
                self._is_complete = False

        self._seeds[address] = node_id
        if cluster_id:
            self._cluster_id = cluster_id
        return True

    def _is_of_our_cluster(self, address: Address, incarnation: int, cluster_id: int) -> bool:
        """Returns whether a node with this incarnation and cluster id can be one of our members.

        Two cluster ids decide that. If either is 0, which means unknown, the node can be ours if it
        has any member's incarnation, or if no incarnation is known for its address.
        """
        if cluster_id and self._cluster_id:
            return cluster_id == self._cluster_id

        is_other_expected = False
        for member_address, member_incarnation in self._members.values():
            if member_incarnation == incarnation:
                return True
            if member_address == address and member_incarnation:
                is_other_expected = True
        return not is_other_expected

    def _has_seed_left(self, address: Address) -> bool:
        """Returns whether the node that last answered at this seed has left the cluster."""
        node_id = self._seeds[address]
        return self._is_complete and node_id is not None and node_id not in self._members
