"""Moves a client's main channel to another node while its connection is still open.

That happens in two cases. If its node becomes a *suspect*, by being silent or unhealthy, the
channel switches to the first healthy node that answers. If its node refuses a call as
`unavailable`, that call is tried at one other node, and the channel switches only if that node does
better.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from .._errors import TRANSIENT, NaradError
from .connection import Connection
from .connector import CONNECT_S, Connector
from .known_nodes import Address
from .probes import PROBE_TIMEOUT_S
from .suspects import should_try_other_node
from .waiting import is_running, spawn, switch_to_event_loop, with_timeout

if TYPE_CHECKING:
    from .channel import Channel

T = TypeVar("T")

#: The least time between two retries at another node, each of which costs a dial and a login.
_RETRY_ELSEWHERE_PAUSE_S = 3.0


class Failover:
    """Looks for a better node for one channel, and switches the channel to it."""

    def __init__(self, channel: Channel, connector: Connector) -> None:
        self._channel = channel
        self._connector = connector
        #: The search for a healthy node, and until when calls wait for it.
        self._task: asyncio.Task[None] | None = None
        self._deadline = 0.0
        self._is_retrying_elsewhere = False
        self._next_retry_elsewhere_at = 0.0

    def is_under_way(self) -> bool:
        """Returns whether another node is being dialled or tried."""
        return is_running(self._task) or self._is_retrying_elsewhere

    def cancel(self) -> None:
        """Cancels the search for a healthy node, if one is running."""
        if self._task and not self._task.done():
            self._task.cancel()

    async def wait(self) -> None:
        """Waits for a running search for a healthy node, until its deadline at most."""
        left_s = self._deadline - time.monotonic()
        if self._task and not self._task.done() and left_s > 0:
            await asyncio.wait([self._task], timeout=left_s)

    def begin(self) -> None:
        """Starts to dial the addresses that are not suspect, unless that is under way.

        An address that fails becomes a suspect, so it is tried again only after it has answered a
        probe.
        """
        if is_running(self._task):
            return

        addresses = self._channel.next_healthy_addresses()
        if addresses:
            self._task = spawn(self._fail_over(addresses))
            wait_s = min(PROBE_TIMEOUT_S + self._channel.probes.latency_margin_s, self._channel.call_s)
            self._deadline = time.monotonic() + wait_s

    async def _fail_over(self, addresses: list[Address]) -> None:
        """Switches to the first healthy node that answers at one of these addresses."""
        result = await self._connector.connect(addresses, CONNECT_S, allow_unhealthy=False)
        if isinstance(result, Connection):
            self._channel.use_connection(result)

    def should_retry_elsewhere(self, error: NaradError, connection: Connection) -> bool:
        """Returns whether a call with this error should be tried at another node at once."""
        # After an error for which `should_try_other_node` holds, the channel dials again anyway.
        if error.code != "unavailable" or should_try_other_node(error):
            return False
        if self._is_retrying_elsewhere or time.monotonic() < self._next_retry_elsewhere_at:
            return False
        return connection.is_usable() and self._channel.known_nodes.has_several_nodes()

    async def retry_elsewhere(
        self, refusing: Connection, ask: Callable[[Connection], Awaitable[T | NaradError]]
    ) -> tuple[Connection, T | NaradError] | None:
        """Repeats a call at one other node, and switches to that node only if it does better.

        Better means a success, or an error that no retry would change. Returns the other connection
        with its result, or None if no other healthy node answers or the channel was closed.

        A node that is cut off from its peers answers probes, and refuses calls with `unavailable`.
        So does every healthy node while an owner or the leader is away. Only a comparison tells the
        two cases apart.
        """
        other = None
        self._is_retrying_elsewhere = True
        try:
            await switch_to_event_loop()
            other = await self._dial_other_than(refusing.node_id)
            if other is None or other.node_id == refusing.node_id or self._channel.is_closed:
                return None

            # While `other` is in `retiring`, it is closed with the channel, and given up if its
            # node becomes a suspect.
            self._channel.retiring.add(other)
            other.on_late = self._channel.probe
            result = await ask(other)

            is_better = not isinstance(result, NaradError) or result.code not in TRANSIENT
            if is_better and refusing.is_usable() and other.is_usable():
                self._channel.retiring.remove(other)
                self._channel.use_connection(other)
            return other, result
        finally:
            self._is_retrying_elsewhere = False
            self._next_retry_elsewhere_at = time.monotonic() + _RETRY_ELSEWHERE_PAUSE_S
            if other and not self._channel.is_using(other):
                other.retire()

    async def _dial_other_than(self, node_id: str) -> Connection | None:
        """Returns a connection to a healthy node, if possible not to `node_id`, or None.

        That node's own address is tried last, since a load balancer there may lead to another node.
        So the caller has to check which node has answered.
        """
        addresses = self._channel.next_healthy_addresses()
        addresses.sort(key=lambda address: self._channel.known_nodes.node_at(address) == node_id)

        try:
            connecting = self._connector.connect(addresses, CONNECT_S, allow_unhealthy=False)
            result = await with_timeout(self._channel.call_s, connecting)
        except asyncio.TimeoutError:
            return None
        return result if isinstance(result, Connection) else None
