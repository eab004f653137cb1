"""Checks the health of nodes in the background, and records the results in `Suspects`.

A *probe* asks a node for its `info`. A node whose answer to a call is late is probed on that call's
connection, since a proxy could lead a new one elsewhere. A *suspect*, which the client avoids as
silent or unhealthy, is probed on a new connection, without a login: after an outage, TCP can take
many seconds to resend on an old one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from .._protocol.session import Failure
from .._views import enumerant
from .connection import Connection
from .connector import BRIEF_CONNECT_S, Connector
from .known_nodes import Address
from .suspects import PROBE_INTERVAL_S
from .waiting import spawn

#: A node counts as silent after this long without a sign of life, plus `ROUND_TRIPS` round trips.
PROBE_TIMEOUT_S = 0.6
#: The round trips that are added to each wait for a distant node: enough to resend a lost packet,
#: or for a dial.
ROUND_TRIPS = 4
#: The timeout is counted in this many sleeps, so that a blocked event loop or a stopped process
#: uses up only one of them.
_TIMEOUT_STEPS = 6


class Probes:
    """Runs the probes of one event loop, at most one at a time for each address."""

    def __init__(self, connector: Connector, after_probe: Callable[[], Awaitable[None]]) -> None:
        self._connector = connector
        self._suspects = connector.suspects
        self._after_probe = after_probe
        self._running: dict[Address, asyncio.Task[None]] = {}
        self._is_closed = False
        #: The main channel sets this and `latency_margin_s` when it dials.
        self.loop: asyncio.AbstractEventLoop | None = None
        #: `ROUND_TRIPS` round trips to the main channel's node.
        self.latency_margin_s = 0.0

    def close(self) -> None:
        """Cancels the running probes, and lets no more begin."""
        self._is_closed = True
        for task in list(self._running.values()):
            task.cancel()

    def probe(self, connection: Connection, siblings: list[Connection]) -> asyncio.Task[None] | None:
        """Probes a node on an open connection, and returns the task of the running probe, if any.

        `siblings` are all connections to that node. A sign of life on any of them counts.
        """
        address = connection.address
        if self._may_begin(address):
            # The call is sent before the task begins, since an open call keeps a blocking caller
            # from taking the connection off the event loop.
            answer = connection.ask_for_info()
            self._begin(address, partial(self._await_probe_answer, connection, siblings, answer))
        return self._running.get(address)

    def probe_if_due(self, address: Address) -> None:
        """Probes the address on a new connection, unless it is too early for that.

        A blocking caller may call this on its own thread, so the probe is passed to the event loop.
        There it is dropped if one is running for this address, or only one node is known.
        """
        contact = self._suspects.contact(address)
        now = time.monotonic()
        if self.loop and now >= contact.next_probe_at:
            contact.next_probe_at = now + self._connector.probe_interval_s(address)
            self.loop.call_soon_threadsafe(self._begin, address, partial(self._probe_by_dial, address))

    def probe_suspects(self, node_id: str | None = None) -> None:
        """Probes the suspects that are due: all of them, or only the addresses of `node_id`."""
        for address, suspicion in self._suspects.by_address.items():
            if node_id in (None, suspicion.node_id):
                self.probe_if_due(address)

    def _may_begin(self, address: Address) -> bool:
        """Returns whether a probe of this address may begin.

        With a single node a probe is of no use, since calls have nowhere else to go.
        """
        return address not in self._running and not self._is_closed and self._connector.known_nodes.has_several_nodes()

    def _begin(self, address: Address, probe: Callable[[], Awaitable[None]]) -> None:
        """Runs `probe` in a task, if a probe of this address may begin."""
        if self._may_begin(address):
            task = spawn(self._run(probe))
            self._running[address] = task
            task.add_done_callback(lambda _: self._running.pop(address))

    async def _run(self, probe: Callable[[], Awaitable[None]]) -> None:
        """Runs a probe, and then lets the channel react if there are any suspects."""
        await probe()
        if self._suspects.by_address:
            await self._after_probe()

    async def _probe_by_dial(self, address: Address) -> None:
        """Dials the address and closes the connection again. The connector records the result."""
        limit_s = BRIEF_CONNECT_S + self.latency_margin_s
        result = await self._connector.dial(address, connect_s=limit_s, answer_s=limit_s)
        if isinstance(result, Connection):
            result.close()

    async def _await_probe_answer(
        self, connection: Connection, siblings: list[Connection], answer: asyncio.Future[Any]
    ) -> None:
        """Waits for a probe's answer and records it. A node with no sign of life becomes a suspect.

        Each sign of life on `siblings`, the connections to that node, starts the timeout anew. The
        wait still ends with the connection, as at a late call's deadline, and then records nothing.
        """
        timeout_s = PROBE_TIMEOUT_S + ROUND_TRIPS * connection.round_trip_s
        activity = _sample_activity(siblings)
        quiet_steps = 0

        while quiet_steps < _TIMEOUT_STEPS and not answer.done():
            await asyncio.wait([answer], timeout=timeout_s / _TIMEOUT_STEPS)
            if not answer.done():
                connection.transport.read()  # the event loop may have been blocked

            activity_before = activity
            activity = _sample_activity(siblings)
            if activity == activity_before:
                quiet_steps += 1
            else:
                quiet_steps = 0

        if not answer.done():
            self._suspects.add(connection.address, connection.node_id, "silent", PROBE_INTERVAL_S)
            return

        info = answer.result()
        if not isinstance(info, Failure):
            connection.note_probed_stamp(info.membersStamp)
            self._suspects.note_answer(connection.address, connection.node_id, enumerant(info.condition))


def _sample_activity(connections: list[Connection]) -> int:
    """Returns a counter that grows with any traffic on these connections."""
    return sum(connection.transport.sample_activity() for connection in connections)
