"""The nodes that a client avoids, and when each may be probed again.

A *suspect* is a node or an address that was silent, unreachable or unhealthy. A *probe* asks it for
its `info`, to see whether it has recovered.

A suspicion is recorded under the address where it arose. It applies to the node that has answered
there, under all addresses of that node. An address that has never answered says nothing about its
node: behind a proxy, no member's own address ever answers.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from typing import Literal

from .._errors import NaradError
from .known_nodes import Address

Cause = Literal["silent", "unreachable", "not_serving", "disk_full", "disk_stalled", "too_old"]

#: The cause of suspicion for each unhealthy `NodeCondition` of the schema.
CONDITIONS: dict[str, Cause] = {"notServing": "not_serving", "diskFull": "disk_full", "diskStalled": "disk_stalled"}
#: The error codes and details with which a node says that it cannot store.
_REFUSALS = frozenset({"diskFull", "shuttingDown", "disk_hangs"})
EXPLANATIONS: dict[Cause, str] = {
    "silent": "it does not answer",
    "unreachable": "connections to it fail",
    "not_serving": "it is starting or stopping",
    "disk_full": "its disk is full",
    "disk_stalled": "its disk has stalled",
    "too_old": "its release is too old for this client",
}

#: The least time between two probes of a suspect, and how long an answer counts as fresh.
PROBE_INTERVAL_S = 1.0
#: The interval where a probe is unlikely to be answered, or its answer would not show the trouble.
SLOW_PROBE_INTERVAL_S = 10.0
#: More addresses than a cluster has. Beyond this the tables are cleared, which forgets former
#: members.
_ADDRESSES_MAX = 1_024


def should_try_other_node(error: NaradError) -> bool:
    """Returns whether the error is a reason to leave the node: it cannot store, or has a fault."""
    return error.code in _REFUSALS or error.detail in _REFUSALS or error.code == "internal"


@dataclass
class Suspicion:
    """Why an address or a node is avoided."""

    #: None if only the address is suspect, and no node.
    node_id: str | None
    cause: Cause
    is_logged: bool = False


@dataclass
class Contact:
    """The latest exchanges with one address. The times are of the monotonic clock."""

    #: The node that last answered there, and when.
    node_id: str | None = None
    answered_at: float = float("-inf")
    #: When the oldest dial or probe began that is still unanswered.
    asked_at: float = float("-inf")
    next_probe_at: float = float("-inf")


class Suspects:
    """The table of suspect addresses and nodes.

    A client's event loops share it, and forked children inherit it. So it holds no task or lock.
    """

    def __init__(self) -> None:
        #: Readers may iterate over this on any thread, so it is replaced and never resized in
        #: place.
        self.by_address: dict[Address, Suspicion] = {}
        self._contacts: dict[Address, Contact] = {}

    def contact(self, address: Address) -> Contact:
        """Returns the contact for this address, and creates it if there is none.

        If there are too many contacts, it first forgets all contacts and all suspicions.
        """
        if len(self._contacts) > _ADDRESSES_MAX:
            self._contacts = {}
            self.by_address = {}

        contact = self._contacts.get(address)
        if contact is None:
            contact = self._contacts.setdefault(address, Contact())
        return contact

    def for_node(self, node_id: str | None) -> Suspicion | None:
        """Returns the suspicion against this node, under any of its addresses, or None."""
        if node_id is not None:
            for suspicion in self.by_address.values():
                if suspicion.node_id == node_id:
                    return suspicion
        return None

    def for_address(self, address: Address, node_id: str | None) -> Suspicion | None:
        """Returns the suspicion against this address or the node expected there, or None."""
        return self.by_address.get(address) or self.for_node(node_id)

    def add(self, address: Address, node_id: str | None, cause: Cause, probe_in_s: float = 0.0) -> None:
        """Makes a suspect of the address and its node.

        With `node_id` None, only the address is suspect. The next probe comes in `probe_in_s` at
        the earliest.
        """
        # The contact comes first, since `contact` may clear the suspicions.
        contact = self.contact(address)
        contact.next_probe_at = max(contact.next_probe_at, time.monotonic() + probe_in_s)

        # An existing suspicion is reused, so that a change of its cause is not logged again.
        suspicion = self.for_address(address, node_id) or Suspicion(node_id, cause)
        if suspicion.node_id != node_id:
            # The former node's other addresses may share the suspicion, and must keep it.
            suspicion = replace(suspicion, node_id=node_id)
        suspicion.cause = cause
        self.by_address = {**self.by_address, address: suspicion}

    def note_request(self, address: Address) -> float:
        """Records that a dial or probe begins.

        Returns since when the address has owed an answer.
        """
        contact = self.contact(address)
        now = time.monotonic()
        # An earlier request counts only for a while, since it may have been cancelled.
        if now - contact.asked_at > SLOW_PROBE_INTERVAL_S:
            contact.asked_at = now
        return contact.asked_at

    def note_answer(self, address: Address, node_id: str, condition: str) -> None:
        """Records a node's answer to a handshake or a probe, and the condition that it reports.

        An unhealthy condition makes the node a suspect. Any other ends the suspicions against the
        address and the node. A suspicion never ends just with time.
        """
        self._contacts[address] = Contact(node_id, answered_at=time.monotonic())

        cause = CONDITIONS.get(condition)
        if cause:
            self.add(address, node_id, cause, PROBE_INTERVAL_S)
        elif self.for_address(address, node_id):
            self.by_address = {
                other: suspicion
                for other, suspicion in self.by_address.items()
                if other != address and suspicion.node_id != node_id
            }
