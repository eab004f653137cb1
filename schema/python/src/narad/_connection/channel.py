"""One connection at a time, to whichever server answers.

A client has one main line, and side lines to single nodes. The main line is the stand-in for every
suspect. If its own node is one, it keeps that connection until a healthy node has answered. Only
then are open calls abandoned. So with one node, behind a proxy, or when all nodes are sick, a
suspicion changes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from operator import methodcaller
from typing import Any, TypeVar

from .._credentials import Credentials, explain_no_login
from .._errors import TRANSIENT, LocalCause, NaradError
from .._process.green import log
from .connection import ABANDONED, Connection, MemberWatch, Send
from .connector import CONNECT_S, Connector
from .known_nodes import Address, KnownNodes, format_address, parse_address
from .probes import PROBE_TIMEOUT_S, ROUND_TRIPS, Probes
from .suspects import EXPLANATIONS, PROBE_INTERVAL_S, SLOW_PROBE_INTERVAL_S, Cause, Suspects
from .waiting import NO_ANSWER, spawn, switch_to_event_loop, with_timeout

T = TypeVar("T")

#: Learned addresses that a round of dials tries. Behind a proxy none of them answers.
_LEARNED_DIALS = 2
#: The least time between two detours, each of which costs a dial and a login.
_RETRY_ELSEWHERE_PAUSE_S = 3.0
#: The logins of one call. A playbook may set the same password once for each of its hosts.
_LOGINS_MAX = 16
#: The codes and details with which a node says that it cannot store.
_REFUSALS: dict[str, Cause] = {"diskFull": "disk_full", "shuttingDown": "not_serving", "disk_hangs": "disk_stalled"}


def should_try_other_node(error: NaradError) -> bool:
    """Whether another node may do better than the one that has answered so."""
    return error.code in _REFUSALS or error.detail in _REFUSALS or error.code == "internal"


class Channel:
    """Replaces its connection when that has ended: at one of the given servers, or else at another member."""

    def __init__(self, servers: Sequence[str], credentials: Credentials, call_s: float) -> None:
        if isinstance(servers, str) or not all(isinstance(server, str) for server in servers):
            raise TypeError('servers must be a list, as in ["127.0.0.1:7420"]')
        self._servers = [parse_address(server) for server in servers]
        if not self._servers:
            raise ValueError("a client needs the address of at least one node")

        self.known_nodes = KnownNodes(self._servers)
        self.suspects = Suspects()
        self.call_s = call_s
        self.is_closed = False
        #: Surrounds what a connection does by itself on the event loop.
        self.loop_access: Callable[[], AbstractAsyncContextManager[object]] = contextlib.AsyncExitStack
        self._credentials = credentials
        self._connector = Connector(self.known_nodes, self.suspects, credentials, call_s)
        self._start_anew()

    def _start_anew(self) -> None:
        #: That of the latest connection.
        self.node_id = ""
        #: A blocking caller uses the line on its own thread.
        self.is_detached = False
        #: Since when its node owes an answer to `dial_or_probe`.
        self.asked_at = 0.0
        self.node_channels: list[Channel] = []
        self.probes = Probes(self._connector, self._on_verdict)
        #: Called when calls are left behind at a suspect.
        self.on_abandon: Callable[[], object] = lambda: None
        self.has_workers: Callable[[], bool] = lambda: False

        self._main = self
        self._connection: Connection | None = None
        self._retiring: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._dialling: asyncio.Task[Connection | NaradError] | None = None
        #: The search for a stand-in, and until when calls wait for it.
        self._leaving: asyncio.Task[None] | None = None
        self._leaving_until = 0.0
        self._is_on_detour = False
        self._next_detour_at = 0.0
        self._outage_logged = False

    def clone(self) -> Channel:
        """A line with the same settings that dials the same server first, so that no record overtakes another."""
        channel = copy.copy(self)
        channel._start_anew()
        return channel

    def add_node_channel(self, address: Address, call_max_s: float) -> Channel:
        """A side line to one other node. This line takes over while that has no connection."""
        channel = self.clone()
        channel._servers = [address]
        channel._main = self
        channel.probes = self.probes
        channel.call_s = min(self.call_s, call_max_s)
        self.node_channels.append(channel)
        return channel

    def current_connection(self) -> Connection | None:
        if connection := self._connection:
            connection.read_if_idle()
            if connection.is_usable():
                return connection
        return None

    def is_idle(self) -> bool:
        """No call, dial or write is under way, so the line can be lent."""
        is_dialling = _runs(self._dialling) or _runs(self._leaving) or self._is_on_detour
        return not is_dialling and (self._connection is None or self._connection.is_idle())

    def detach(self) -> None:
        self.is_detached = True
        if self._connection:
            self._connection.transport.detach()

    def attach(self) -> None:
        self.is_detached = False
        if self._connection:
            self._connection.transport.attach()

    def close(self) -> None:
        self.is_closed = True
        for connection in [self._connection, *self._retiring]:
            if connection:
                connection.close()

        for task in self._dialling, self._leaving:
            if task and not task.done():
                task.cancel()
        self.probes.close()

    def _retire(self, connection: Connection) -> None:
        self._retiring.add(connection)
        connection.retire()

    async def attempt(
        self, send: Send, read: Callable[[Any], T], wait_s: float = 0.0, may_repeat: bool = False
    ) -> T | NaradError:
        """A poll, lookup or ack that is abandoned at a suspect is repeated here.

        With `may_repeat` any call can be abandoned, and its caller has to repeat it.
        """
        main = self._main
        is_repeated = False
        for _ in range(_LOGINS_MAX):
            if self.suspects.by_address and self.suspects.for_node(self.node_id):
                if self is not main:
                    return await main.attempt(send, read, wait_s, may_repeat)
                await self._await_stand_in()

            connection: Connection | NaradError | None = self.current_connection()
            if connection is None and self is not main:
                return await main.attempt(send, read, wait_s, may_repeat)
            connection = connection or await self.ensure_connected()
            if isinstance(connection, NaradError):
                return connection

            result = await connection.ask(send, read, self.call_s, wait_s, may_repeat)
            if isinstance(result, NaradError) and self._is_detour_due(result, connection):
                ask = methodcaller("ask", send, read, self.call_s, wait_s, may_repeat)
                connection, result = await self._detour(connection, ask) or (connection, result)
            if not isinstance(result, NaradError):
                return result

            error = explain_no_login(result, self._credentials)
            if error.detail == "login_ended":  # the secret may be the same, or the file may have the new one
                self._retire(connection)
            elif error.detail != ABANDONED or may_repeat:
                self.note_failure(error, connection)
                break
            elif is_repeated:
                break
            else:
                is_repeated = True
        return error

    def _is_detour_due(self, error: NaradError, connection: Connection) -> bool:
        if error.code != "unavailable" or should_try_other_node(error) or self is not self._main:
            return False

        is_free = not self._is_on_detour and time.monotonic() >= self._next_detour_at
        return is_free and connection.is_usable() and self.known_nodes.has_several_nodes()

    async def _detour(
        self, refuser: Connection, ask: Callable[[Connection], Awaitable[T | NaradError]]
    ) -> tuple[Connection, T | NaradError] | None:
        """Asks one other node, and stays there only if it does better. None if there is no other.

        A node that is cut off from its peers answers probes, and says `unavailable`. So does every
        healthy node while an owner or the leader is away, and only a comparison tells them apart.
        """
        other = None
        self._is_on_detour = True
        try:
            await switch_to_event_loop()
            other = await self._dial_other_than(refuser.node_id)
            if other is None or other.node_id == refuser.node_id or self.is_closed:
                return None

            self._retiring.add(other)  # so that it is closed or abandoned like the others
            other.on_late = self._probe
            result = await ask(other)

            is_better = not isinstance(result, NaradError) or result.code not in TRANSIENT
            if is_better and refuser.is_usable() and other.is_usable():
                self._retiring.remove(other)
                self._adopt(other)
            return other, result
        finally:
            self._is_on_detour = False
            self._next_detour_at = time.monotonic() + _RETRY_ELSEWHERE_PAUSE_S
            if other and other is not self._connection:
                other.retire()

    async def _dial_other_than(self, node_id: str) -> Connection | None:
        # That node's own address comes last, since a load balancer there may lead to another.
        addresses = [address for address in self._places() if not self._connector.is_suspect(address)]
        addresses.sort(key=lambda address: self.known_nodes.node_at(address) == node_id)

        try:
            result = await with_timeout(
                self.call_s, self._connector.connect(addresses, CONNECT_S, allow_unhealthy=False)
            )
        except asyncio.TimeoutError:
            return None
        return result if isinstance(result, Connection) else None

    def note_failure(self, error: NaradError, connection: Connection | None = None) -> None:
        """After a refusal the next call dials anew, and begins at the next address.

        A node may only have passed an owner's refusal on, so a probe decides whether it is suspect.
        A node before 0.18.0 tells a probe nothing. Its refusals and timeouts count by themselves.
        """
        connection = connection or self._connection
        if connection is None or error.detail == ABANDONED:
            return

        if should_try_other_node(error):
            self._retire(connection)
        elif not connection.transport.session.ended:
            return

        cause = "silent" if error._local_cause is LocalCause.SILENT else _REFUSALS.get(error.code)
        if cause and connection.initial_condition == "unreported":
            self.suspects.add(connection.address, connection.node_id, cause, SLOW_PROBE_INTERVAL_S)
        else:
            self.probes.probe_if_due(connection.address)

    async def ensure_connected(self) -> Connection | NaradError:
        while not self.is_closed:
            if connection := self.current_connection():
                return connection
            if self.is_detached:
                await switch_to_event_loop()
                continue

            # The dial goes on for later calls, since it may take longer than an attempt.
            dialling = self.begin_dial()
            await asyncio.wait([dialling], timeout=self.call_s)
            if not dialling.done():
                return self._no_node([NaradError("unavailable", f"{format_address(self._servers[0])}: {NO_ANSWER}")])
            if not dialling.cancelled():
                return dialling.result()
        raise RuntimeError("the client is closed")

    async def raw_node(self) -> Any:
        """pycapnp's `Node` on this line's connection, or a `NaradError`."""
        connection = await self.ensure_connected()
        return connection if isinstance(connection, NaradError) else await connection.raw_node(self.call_s)

    def begin_dial(self) -> asyncio.Task[Connection | NaradError]:
        """Calls share it, so that a wrong password is tried once and not by each of them."""
        if self._dialling is None or self._dialling.done():
            if self._leaving:
                self._leaving.cancel()
            self._dialling = spawn(self._dial_any())
        return self._dialling

    def dial_or_probe(self) -> asyncio.Task[Any] | None:
        """For a side line. The task ends when its node has answered, or is suspect."""
        if self.is_closed:
            return None
        if not _runs(self._dialling):
            self.asked_at = self.suspects.note_request(self._servers[0])

        connection = self.current_connection()
        return self._main._probe(connection) if connection else self.begin_dial()

    def _places(self) -> list[Address]:
        """Where a round of dials goes, in order. The last connection's server comes late."""
        if self is not self._main:
            return self._servers

        given = self._servers
        if self._connection and self._connection.address == given[0]:
            given = given[1:] + given[:1]

        is_suspect = self._connector.is_suspect
        addresses = dict.fromkeys(given + self.known_nodes.next_discovered(_LEARNED_DIALS, is_suspect))
        return sorted(addresses, key=lambda address: is_suspect(address) or address in self.known_nodes.dead)

    async def _dial_any(self) -> Connection | NaradError:
        if self is self._main:
            # Now, since an event loop that serves one request would end before a later probe.
            self.probes.loop = asyncio.get_running_loop()
            self.probes.probe_suspects()

        # The first round leaves a silent address within an attempt. Later ones wait for a slow one.
        connect_s = CONNECT_S if self._outage_logged else min(CONNECT_S, self.call_s)
        result = await self._connector.connect(self._places(), connect_s, allow_unhealthy=True)
        if isinstance(result, Connection):
            self._adopt(result)
            return result
        if self is not self._main:
            self._main._steer()

        # What is wrong with the others is not told: the user has not chosen them.
        errors = [result[address] for address in self._servers if address in result]
        # One node's bad certificate is no reason to give up while another may come back.
        return self._no_node(errors) if any(error.code in TRANSIENT for error in errors) else errors[0]

    def _adopt(self, connection: Connection) -> None:
        if self._connection:
            self._retire(self._connection)
        self._connection = connection
        self.node_id = connection.node_id
        self._outage_logged = False
        connection.on_late = self._main._probe
        connection.on_unhealthy = self._note_sickness

        if connection.address in self._servers:
            at = self._servers.index(connection.address)
            self._servers = self._servers[at:] + self._servers[:at]

        if self is self._main and connection.is_usable():
            self.probes.latency_margin_s = ROUND_TRIPS * connection.round_trip_s
            connection.watch_members(MemberWatch(self.known_nodes, self.loop_access, self._redial))
        self._main._steer()

    def _redial(self) -> None:
        """Dials now, so that the next call does not have to wait for a silent node."""
        self.begin_dial()
        if self._connection:
            self._retire(self._connection)

    def _no_node(self, errors: list[NaradError]) -> NaradError:
        message = "no node answers: " + "; ".join(error.message for error in errors)

        # Once for each outage: calls are retried for a minute, and would be silent until then.
        if self is self._main and not self._outage_logged:
            log(logging.WARNING, "%s", message)
            self._outage_logged = True

        advice_ms = max(error.retry_after_ms for error in errors)
        return NaradError("unavailable", message, "are the addresses and the TLS settings right?", advice_ms)

    def _connections(self) -> list[Connection]:
        """Also those of the side lines."""
        return [
            one for channel in (self, *self.node_channels) for one in {channel._connection, *channel._retiring} if one
        ]

    def _probe(self, connection: Connection) -> asyncio.Task[None] | None:
        siblings = [one for one in self._connections() if one.node_id == connection.node_id]
        probe = self.probes.probe(connection, siblings)
        if self.suspects.for_node(self.node_id):
            self.probes.probe_suspects()  # one of them may have become fit to stand in
        return probe

    def _note_sickness(self, connection: Connection, cause: Cause) -> None:
        self.suspects.add(connection.address, connection.node_id, cause, PROBE_INTERVAL_S)

    async def _on_verdict(self) -> None:
        async with self.loop_access():
            if not self.is_detached:  # else a borrower is stuck with it
                self._steer()

    async def _await_stand_in(self) -> None:
        """Comes before a call that would go to a suspect."""
        if not self.known_nodes.has_several_nodes():
            return
        if self.is_detached:
            await switch_to_event_loop()

        self.probes.probe_suspects()
        self._steer()
        left_s = self._leaving_until - time.monotonic()
        if self._leaving and not self._leaving.done() and left_s > 0:
            await asyncio.wait([self._leaving], timeout=left_s)

    def _steer(self) -> None:
        """Leaves the suspects if this line can stand in for them, or else seeks a stand-in."""
        if self.is_closed or not self.suspects.by_address:
            return

        if not self.current_connection():
            if any(connection.has_open_calls() for connection in self._connections()):
                self.begin_dial()
        elif self.suspects.for_node(self.node_id):
            self._begin_leaving()
        else:
            for channel in self, *self.node_channels:
                channel._abandon_suspects()
            if self.has_workers():
                self._log_suspects()

    def _begin_leaving(self) -> None:
        """An address that fails becomes suspect, so only an answered probe brings a new try."""

        async def leave(addresses: list[Address]) -> None:
            result = await self._connector.connect(addresses, CONNECT_S, allow_unhealthy=False)
            if isinstance(result, Connection):
                self._adopt(result)

        if _runs(self._leaving):
            return
        if addresses := [address for address in self._places() if not self._connector.is_suspect(address)]:
            self._leaving = spawn(leave(addresses))
            self._leaving_until = time.monotonic() + min(PROBE_TIMEOUT_S + self.probes.latency_margin_s, self.call_s)

    def _abandon_suspects(self) -> None:
        # The connection stays on the event loop without its line, so that the line can be lent.
        if self._connection and self.suspects.for_node(self.node_id):
            self._retiring.add(self._connection)
            self._connection = None
            self.node_id = ""

        for connection in list(self._retiring):
            suspicion = self.suspects.for_node(connection.node_id)
            if suspicion and suspicion.cause == "disk_full":  # it still answers
                connection.retire()
            elif suspicion and connection.abandon():
                self._main.on_abandon()

    def _log_suspects(self) -> None:
        for address, suspicion in self.suspects.by_address.items():
            if not suspicion.is_logged and not self._connector.is_unverified(address):
                suspicion.is_logged = True
                name = suspicion.node_id or self.known_nodes.node_at(address) or format_address(address)
                log(logging.WARNING, "avoiding %s: %s", name, EXPLANATIONS[suspicion.cause])


def _runs(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and not task.done()
