"""Asks nodes how they are, in the background, and notes the verdicts.

A node with a late call is asked on that call's connection, since a proxy could lead a new one
elsewhere. A suspect is asked on a new connection, without a login: after an outage, TCP can take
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

#: A node is silent after so long without a sign of life, plus `ROUND_TRIPS`.
PROBE_TIMEOUT_S = 0.6
#: What a distant node gets on top of each wait: enough to resend a lost packet, or for a dial.
ROUND_TRIPS = 4
#: That time is counted in sleeps, so a blocked event loop or a stopped process uses up only one.
_SLEEPS = 6


class Probes:
    """Those of one event loop, one at a time for each address."""

    def __init__(self, connector: Connector, on_verdict: Callable[[], Awaitable[None]]) -> None:
        self._connector = connector
        self._suspects = connector.suspects
        self._on_verdict = on_verdict
        self._running: dict[Address, asyncio.Task[None]] = {}
        self._is_closed = False
        #: Both are set by the client's dials.
        self.loop: asyncio.AbstractEventLoop | None = None
        self.latency_margin_s = 0.0

    def close(self) -> None:
        self._is_closed = True
        for task in list(self._running.values()):
            task.cancel()

    def probe(self, connection: Connection, siblings: list[Connection]) -> asyncio.Task[None] | None:
        """`siblings` are all connections to that node. A sign of life on any of them counts."""
        if self._may_begin(connection.address):
            # It is sent before the task begins: a connection with an open question is not lent.
            self._begin(connection.address, partial(self._judge, connection, siblings, connection.ask_for_info()))
        return self._running.get(connection.address)

    def probe_if_due(self, address: Address) -> None:
        """On a new connection. A borrower may call this on its own thread."""
        contact = self._suspects.contact(address)
        now = time.monotonic()
        if self.loop and now >= contact.next_probe_at:
            contact.next_probe_at = now + self._connector.probe_interval_s(address)
            self.loop.call_soon_threadsafe(self._begin, address, partial(self._dial, address))

    def probe_suspects(self, node_id: str | None = None) -> None:
        """Those that are due: all of them, or the addresses of one node."""
        for address, suspicion in self._suspects.by_address.items():
            if node_id in (None, suspicion.node_id):
                self.probe_if_due(address)

    def _may_begin(self, address: Address) -> bool:
        return address not in self._running and not self._is_closed and self._connector.known_nodes.has_several_nodes()

    def _begin(self, address: Address, probe: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            await probe()
            if self._suspects.by_address:
                await self._on_verdict()

        if self._may_begin(address):
            self._running[address] = spawn(run())
            self._running[address].add_done_callback(lambda _: self._running.pop(address))

    async def _dial(self, address: Address) -> None:
        limit_s = BRIEF_CONNECT_S + self.latency_margin_s
        result = await self._connector.handshake(address, limit_s, limit_s)
        if isinstance(result, Connection):
            result.close()

    async def _judge(self, connection: Connection, siblings: list[Connection], answer: asyncio.Future[Any]) -> None:
        """It lasts no longer than the connection, which the deadline of a late call ends."""
        sleep_s = (PROBE_TIMEOUT_S + ROUND_TRIPS * connection.round_trip_s) / _SLEEPS
        signs = _signs_of_life(siblings)
        quiet_sleeps = 0

        while quiet_sleeps < _SLEEPS and not answer.done():
            await asyncio.wait([answer], timeout=sleep_s)
            if not answer.done():
                connection.transport.read()  # the event loop may have been blocked

            signs_before = signs
            signs = _signs_of_life(siblings)
            quiet_sleeps = quiet_sleeps + 1 if signs == signs_before else 0

        if not answer.done():
            self._suspects.add(connection.address, connection.node_id, "silent", PROBE_INTERVAL_S)
        elif not isinstance(answer.result(), Failure):
            connection.note_probed_stamp(answer.result().membersStamp)
            self._suspects.note_answer(connection.address, connection.node_id, enumerant(answer.result().condition))


def _signs_of_life(connections: list[Connection]) -> int:
    return sum(connection.transport.sample_activity() for connection in connections)
