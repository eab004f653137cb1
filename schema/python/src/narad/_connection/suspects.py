"""The nodes that a client steers around, and when each may be probed again.

A suspicion is noted under the address where it arose, and holds for the node that has answered
there, under all its addresses. An address that has never answered says nothing about its node:
behind a proxy, no member's own address does.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Literal

from .known_nodes import Address

Cause = Literal["silent", "unreachable", "not_serving", "disk_full", "disk_stalled"]

#: By the schema's `NodeCondition`.
CONDITIONS: dict[str, Cause] = {"notServing": "not_serving", "diskFull": "disk_full", "diskStalled": "disk_stalled"}
EXPLANATIONS: dict[Cause, str] = {
    "silent": "it does not answer",
    "unreachable": "connections to it fail",
    "not_serving": "it is starting or stopping",
    "disk_full": "its disk is full",
    "disk_stalled": "its disk has stalled",
}

#: The least time between two probes of a suspect, and how long an answer counts as fresh.
PROBE_INTERVAL_S = 1.0
#: The same where a probe is unlikely to be answered, or its answer would not show the trouble.
SLOW_PROBE_INTERVAL_S = 10.0
#: More than a cluster has. Beyond it the table starts anew, which forgets former members.
_ADDRESSES_MAX = 1_024


@dataclass
class Suspicion:
    #: None: only the address is suspect.
    node_id: str | None
    cause: Cause
    is_logged: bool = False


@dataclass
class Contact:
    """What has happened at an address. The times are of the monotonic clock."""

    #: Who has answered there last, and when.
    node_id: str | None = None
    answered_at: float = float("-inf")
    #: The beginning of the oldest dial or probe since then.
    asked_at: float = float("-inf")
    next_probe_at: float = float("-inf")


class Suspects:
    """A client's event loops share it, and forks inherit it. So it holds no task or lock."""

    def __init__(self) -> None:
        #: It is replaced, and never changes its size in place.
        self.by_address: dict[Address, Suspicion] = {}
        self._contacts: dict[Address, Contact] = {}

    def contact(self, address: Address) -> Contact:
        if len(self._contacts) > _ADDRESSES_MAX:
            self._contacts = {}
            self.by_address = {}
        return self._contacts.get(address) or self._contacts.setdefault(address, Contact())

    def for_node(self, node_id: str | None) -> Suspicion | None:
        if node_id is not None:
            for suspicion in self.by_address.values():
                if suspicion.node_id == node_id:
                    return suspicion
        return None

    def for_address(self, address: Address, node_id: str | None) -> Suspicion | None:
        """What speaks against this address, or against the node that is expected there."""
        return self.by_address.get(address) or self.for_node(node_id)

    def add(self, address: Address, node_id: str | None, cause: Cause, probe_in_s: float = 0.0) -> None:
        # A change of the cause begins no new episode.
        suspicion = self.for_address(address, node_id) or Suspicion(node_id, cause)
        suspicion.node_id = node_id
        suspicion.cause = cause
        self.by_address = {**self.by_address, address: suspicion}

        contact = self.contact(address)
        contact.next_probe_at = max(contact.next_probe_at, time.monotonic() + probe_in_s)

    def note_request(self, address: Address) -> float:
        """A dial or probe begins. Returns since when the address owes an answer."""
        contact = self.contact(address)
        now = time.monotonic()
        if now - contact.asked_at > SLOW_PROBE_INTERVAL_S:  # an older one may have been cancelled
            contact.asked_at = now
        return contact.asked_at

    def note_answer(self, address: Address, node_id: str, condition: str) -> None:
        """A node has answered a greeting or a probe. Nothing else ends a suspicion."""
        now = time.monotonic()
        self._contacts[address] = Contact(node_id, answered_at=now)

        if cause := CONDITIONS.get(condition):
            self.add(address, node_id, cause, PROBE_INTERVAL_S)
        elif self.for_address(address, node_id):
            self.by_address = {
                at: one for at, one in self.by_address.items() if at != address and one.node_id != node_id
            }
