"""The members that a client has learned, and whether the node behind an address belongs to its cluster.

Behind a tunnel, or after a node has left, a member's address can lead to another cluster with the same names of nodes
and topics. So its node must show the cluster's id or, in releases before 0.10.0, a member's incarnation.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from .._views import enumerant

Address = tuple[str, int]

_DEFAULT_PORT = 7420
#: More than a cluster has.
_MEMBERS_MAX = 256


def parse_address(server: str) -> Address:
    found = re.fullmatch(r"(?:\[([\w:.%]+)\]|((?:[\w-]{1,63}\.)*[\w-]{1,63}\.?))(?::(\d{1,5}))?", server.strip())
    if not found or not 0 < (port := int(found[3] or _DEFAULT_PORT)) < 1 << 16:
        raise ValueError(f"{server!r} is not HOST:PORT")
    return found[1] or found[2], port


def format_address(address: Address) -> str:
    return f"{address[0]}:{address[1]}"


class KnownNode(NamedTuple):
    id: str
    addr: str
    incarnation: int
    is_dead: bool = False


def read_members(members: Any) -> list[KnownNode]:
    return [
        KnownNode(member.id, member.addr, member.incarnation, enumerant(member.status) == "dead") for member in members
    ]


class KnownNodes:
    """The lines of several threads share it, so its tables are replaced, and never grow in place."""

    def __init__(self, given: list[Address]) -> None:
        #: The user's addresses, each with the node that has answered there last.
        self._given: dict[Address, str | None] = dict.fromkeys(given)
        self._members: dict[str, tuple[Address, int]] = {}
        #: The members are all there are, and not only the owners of some topics.
        self._is_whole = False
        self._cluster = 0
        self._turn = 0
        #: Where a call would only wait for its deadline.
        self.dead: frozenset[Address] = frozenset()

    def update(self, members: list[KnownNode], is_complete: bool) -> None:
        is_complete = is_complete and bool(members)  # a node that is joining knows nobody yet
        known = {} if is_complete else self._members.copy()
        dead: set[Address] = set() if is_complete else set(self.dead)
        alive: set[Address] = set()

        for member in members:
            if member.id in known or len(known) < _MEMBERS_MAX:
                with contextlib.suppress(ValueError):  # after a restore a member has no address
                    address = parse_address(member.addr)
                    known[member.id] = address, member.incarnation
                    (dead if member.is_dead else alive).add(address)

        self._members = known
        self._is_whole |= is_complete
        self.dead = frozenset(dead - alive)

    def is_seed(self, address: Address) -> bool:
        return address in self._given

    def has_several_nodes(self) -> bool:
        return len(self._members) > 1 or len({node_id or address for address, node_id in self._given.items()}) > 1

    def is_single_node(self) -> bool:
        """False until the members are known."""
        return self._is_whole and len(self._members) == 1

    def ids(self) -> list[str]:
        return list(self._members)

    def address_of(self, node_id: str) -> Address | None:
        member = self._members.get(node_id)
        return member[0] if member else None

    def node_at(self, address: Address) -> str | None:
        members_there = (node_id for node_id, (at, _) in self._members.items() if at == address)
        return self._given.get(address) or next(members_there, None)

    def next_discovered(self, most: int, is_suspect: Callable[[Address], bool] = lambda _: False) -> list[Address]:
        """The next few of the learned addresses, the dead and the suspect ones last."""
        learned = [address for address, _ in self._members.values() if address not in self._given]
        at = self._turn % (len(learned) or 1)
        self._turn += most
        return sorted(learned[at:] + learned[:at], key=lambda address: (is_suspect(address), address in self.dead))[
            :most
        ]

    def try_register(self, address: Address, node_id: str, incarnation: int, cluster: int) -> bool:
        """Whether the node that has answered there may be used. `cluster` is what it has told, or 0."""
        if cluster and self._cluster:
            is_ours = cluster == self._cluster
        else:
            known = self._members.values()
            is_known = any(number == incarnation for _, number in known)
            is_ours = is_known or not any(at == address and number for at, number in known)
        if address not in self._given:
            return is_ours
        # The user's address says which cluster is meant, unless its node has left that cluster.
        has_left = self._is_whole and self._given[address] not in (None, *self._members)
        if not is_ours and self._cluster and has_left:
            return False
        if cluster and self._cluster and not is_ours:
            self._members = {}
            self._is_whole = False
        self._given[address] = node_id
        self._cluster = cluster or self._cluster
        return True
