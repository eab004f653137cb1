"""A channel holds one connection at a time, and reconnects to whichever server answers.

A client has one *main channel*, which may connect to any node, and *node channels*, each of which
leads to one particular node. A former connection *retires*: it closes after its open calls.

A *round of dials* tries to connect to several addresses: the user's servers, and *discovered* ones,
which the cluster has listed for its members.

A *suspect* is a node that the client avoids as silent or unhealthy. The main channel takes over the
calls that would go there. Open calls that can be repeated are *abandoned*: they stop waiting for
the suspect's answer, and are sent again. If the main channel's own node becomes a suspect, it
*fails over*: it keeps its connection until a healthy node has answered, and only then are open
calls abandoned. So a suspicion changes nothing with a single node, behind a proxy, or when all
nodes are unhealthy.

A *detached* channel is off the event loop, so that a blocking caller can run its call *inline*, on
its own thread. That call must `switch_to_event_loop` before it starts a task or waits for one.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from operator import methodcaller
from typing import Any, TypeVar

from .._credentials import Credentials, explain_no_login
from .._errors import TRANSIENT, NaradError
from .._process.green import log
from .connection import ABANDONED, Connection, MemberWatch, Send
from .connector import CONNECT_S, Connector
from .failover import Failover
from .known_nodes import Address, KnownNodes, format_address, parse_address
from .probes import ROUND_TRIPS, Probes
from .suspects import EXPLANATIONS, PROBE_INTERVAL_S, Cause, Suspects, should_try_other_node
from .waiting import NO_ANSWER, is_running, spawn, switch_to_event_loop

T = TypeVar("T")

#: How many discovered addresses a round of dials tries. Behind a proxy none of them answers.
_DISCOVERED_DIALS = 2
#: The most logins for one call. Setting a password ends its logins, and a playbook may set the same
#: password once for each of its hosts.
_LOGINS_MAX = 16


class Channel:
    """Makes calls on one connection, and replaces that when it has ended.

    It reconnects to one of the user's servers, or else to another member of the cluster.
    """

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
        #: Returns a context in which the channel is attached to the event loop. Background work,
        #: such as listing the members, runs in it.
        self.loop_access: Callable[[], AbstractAsyncContextManager[object]] = contextlib.AsyncExitStack
        self._credentials = credentials
        self._connector = Connector(self.known_nodes, self.suspects, credentials, call_s)
        self._reset()

    def _reset(self) -> None:
        """Gives the channel the state of one that has never connected, and keeps its settings.

        It closes nothing, and is only for a new channel or a clone. A clone shares every attribute
        that is not set here.
        """
        #: The id of the node of the latest connection.
        self.node_id = ""
        #: Whether the channel is off the event loop, so that a blocking caller can use it inline.
        self.is_detached = False
        #: Since when the node has owed an answer to `dial_or_probe`.
        self.asked_at = 0.0
        self.node_channels: list[Channel] = []
        self.probes = Probes(self._connector, self._after_probe)
        #: Called when a connection with open calls is given up, because its node is a suspect.
        self.on_abandon: Callable[[], object] = lambda: None
        #: Returns whether the client runs a worker. Only then are suspects logged.
        self.has_workers: Callable[[], bool] = lambda: False

        #: The client's main channel, which is this one unless it is a node channel.
        self._main = self
        self._connection: Connection | None = None
        #: Former connections, which may still have open calls, and one that a failover is trying.
        self.retiring: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._dial_task: asyncio.Task[Connection | NaradError] | None = None
        self._failover = Failover(self, self._connector)
        #: True from the warning that no node answers until the next connection.
        self._is_outage_logged = False

    def clone(self) -> Channel:
        """Returns an unconnected channel with the same settings, known nodes and suspects.

        It keeps the order of the user's servers, which begins with the one last used, so that no
        record overtakes another.
        """
        channel = copy.copy(self)
        channel._reset()
        return channel

    def add_node_channel(self, address: Address) -> Channel:
        """Creates a channel to the node at `address`.

        While the new channel has no connection, or its node is a suspect, this one takes its calls.
        """
        channel = self.clone()
        channel._servers = [address]
        channel._main = self
        channel.probes = self.probes
        self.node_channels.append(channel)
        return channel

    def current_connection(self) -> Connection | None:
        """Returns the connection if it is still usable, or else None.

        It never dials, but reads from an idle connection to see whether the node has closed it.
        """
        connection = self._connection
        if connection is None:
            return None

        connection.read_if_idle()
        return connection if connection.is_usable() else None

    def is_using(self, connection: Connection) -> bool:
        """Returns whether this is the connection that new calls go to."""
        return connection is self._connection

    def is_idle(self) -> bool:
        """Returns whether no call, dial or write is under way, so that it can be detached.

        Retiring connections do not count, since they stay on the event loop.
        """
        if is_running(self._dial_task) or self._failover.is_under_way():
            return False
        return self._connection is None or self._connection.is_idle()

    def detach(self) -> None:
        """Takes the channel off the event loop, so that a blocking caller can use it inline."""
        self.is_detached = True
        if self._connection:
            self._connection.transport.detach()

    def attach(self) -> None:
        """Gives the channel back to the event loop."""
        self.is_detached = False
        if self._connection:
            self._connection.transport.attach()

    def close(self) -> None:
        """Closes the channel's connections for good, and cancels its dials and probes.

        Node channels have to be closed separately. They share the main channel's probes.
        """
        self.is_closed = True
        for connection in [self._connection, *self.retiring]:
            if connection:
                connection.close()

        if self._dial_task and not self._dial_task.done():
            self._dial_task.cancel()
        self._failover.cancel()
        self.probes.close()

    def _retire(self, connection: Connection) -> None:
        """Has the connection close after its open calls, and keeps track of it until then."""
        self.retiring.add(connection)
        connection.retire()

    async def attempt(
        self, send: Send, read: Callable[[Any], T], wait_s: float = 0.0, may_repeat: bool = False
    ) -> T | NaradError:
        """Makes one attempt of a call, and returns its result or error. It connects if it has to.

        A node channel never connects here, and passes the call to the main channel instead.

        The call is sent again if its login has ended, and may be tried at another node after an
        `unavailable`. A poll, a lookup or a call about leases is also sent again, once, if it was
        abandoned at a suspect. With `may_repeat` any call can be abandoned, and the caller has to
        repeat it.
        """
        main = self._main
        was_repeated = False

        for _ in range(_LOGINS_MAX):
            if self.suspects.by_address and self.suspects.for_node(self.node_id):
                if self is not main:
                    return await main.attempt(send, read, wait_s, may_repeat)
                await self._wait_for_failover()

            connection = self.current_connection()
            if connection is None:
                if self is not main:
                    return await main.attempt(send, read, wait_s, may_repeat)
                dialled = await self.ensure_connected()
                if isinstance(dialled, NaradError):
                    return dialled
                connection = dialled

            result = await connection.ask(send, read, self.call_s, wait_s, may_repeat)
            if not isinstance(result, NaradError):
                return result

            if self is main and self._failover.should_retry_elsewhere(result, connection):
                ask = methodcaller("ask", send, read, self.call_s, wait_s, may_repeat)
                retried: tuple[Connection, T | NaradError] | None
                retried = await self._failover.retry_elsewhere(connection, ask)
                if retried:
                    connection, result = retried
                if not isinstance(result, NaradError):
                    return result

            error = explain_no_login(result, self._credentials)
            if error.detail == "login_ended":
                # A new login may succeed: the secret may be the same, or its file may be new.
                self._retire(connection)
                continue

            if error.detail != ABANDONED or may_repeat:
                self.note_failure(error, connection)
                return error

            if was_repeated:
                return error
            was_repeated = True

        return error

    def note_failure(self, error: NaradError, connection: Connection | None = None) -> None:
        """Reacts to a refusal or a loss on `connection`, which by default is the current one.

        A refusal is an error that says that the node cannot store, or is `internal`. It retires the
        connection, so that the channel has to dial again. A loss is any error after which the
        connection has ended. Other errors, and abandoned calls, are ignored.

        The node may only have passed on an owner's refusal, so a probe decides whether it is a
        suspect.
        """
        connection = connection or self._connection
        if connection is None or error.detail == ABANDONED:
            return

        if should_try_other_node(error):
            self._retire(connection)
        elif not connection.transport.session.ended:
            return

        self.probes.probe_if_due(connection.address)

    async def ensure_connected(self) -> Connection | NaradError:
        """Returns a usable connection, or the error of the dial.

        It waits for a dial at most `call_s`.
        """
        while not self.is_closed:
            connection = self.current_connection()
            if connection:
                return connection

            if self.is_detached:
                await switch_to_event_loop()
                continue

            # The dial goes on for later calls, since it may take longer than an attempt.
            dial = self.begin_dial()
            await asyncio.wait([dial], timeout=self.call_s)
            if not dial.done():
                server = format_address(self._servers[0])
                return self._report_outage([NaradError("unavailable", f"{server}: {NO_ANSWER}")])
            if not dial.cancelled():
                return dial.result()

        raise RuntimeError("the client is closed")

    async def raw_node(self) -> Any:
        """Returns pycapnp's own `Node` on this channel's connection, or a `NaradError`."""
        connection = await self.ensure_connected()
        if isinstance(connection, NaradError):
            return connection
        return await connection.raw_node(self.call_s)

    def begin_dial(self) -> asyncio.Task[Connection | NaradError]:
        """Starts a dial unless one is running, and returns its task.

        Calls share the task, so that a wrong password is tried once and not by each of them.
        """
        if self._dial_task is None or self._dial_task.done():
            self._failover.cancel()  # the dial finds the next connection in its place
            self._dial_task = spawn(self._dial_any())
        return self._dial_task

    def dial_or_probe(self) -> asyncio.Task[Any] | None:
        """Checks whether a node channel's node answers, by a probe or else by a dial.

        It probes if there is a connection. Returns the task of the probe or dial, or None if the
        channel is closed or no probe may begin, as when only one node is known.
        """
        if self.is_closed:
            return None
        if not is_running(self._dial_task):
            self.asked_at = self.suspects.note_request(self._servers[0])

        connection = self.current_connection()
        if connection:
            return self._main.probe(connection)
        return self.begin_dial()

    def _next_addresses(self) -> list[Address]:
        """Returns the addresses for a round of dials, in the order in which to try them.

        The user's servers come first, with that of the last connection at their end, and then a few
        discovered addresses, which take turns from call to call. Suspects and dead nodes go behind
        all the rest. A node channel has only its node's address.
        """
        if self is not self._main:
            return self._servers

        servers = self._servers
        if self._connection and self._connection.address == servers[0]:
            servers = servers[1:] + servers[:1]

        is_suspect = self._connector.is_suspect
        discovered = self.known_nodes.next_discovered(_DISCOVERED_DIALS, is_suspect)
        addresses = dict.fromkeys(servers + discovered)  # drops duplicates, and keeps the order
        return sorted(addresses, key=lambda address: is_suspect(address) or address in self.known_nodes.dead)

    def next_healthy_addresses(self) -> list[Address]:
        """Returns the addresses for a round of dials, without those of suspects."""
        return [address for address in self._next_addresses() if not self._connector.is_suspect(address)]

    async def _dial_any(self) -> Connection | NaradError:
        """Runs one round of dials. Returns the channel's new connection, or why there is none."""
        if self is self._main:
            # Suspects are probed at once, since an event loop that serves a single request would
            # end before a later probe.
            self.probes.loop = asyncio.get_running_loop()
            self.probes.probe_suspects()

        # A round gives up on a silent address within one attempt. Once the main channel has logged
        # an outage, its rounds may wait longer, in case the address is only slow.
        is_before_outage = not self._is_outage_logged
        connect_s = min(CONNECT_S, self.call_s) if is_before_outage else CONNECT_S
        result = await self._connector.connect(self._next_addresses(), connect_s, allow_unhealthy=True)
        if isinstance(result, Connection):
            self.use_connection(result)
            return result

        if self is not self._main:
            self._main._avoid_suspects()  # the failed dial has made a suspect

        # The errors of discovered addresses are left out, since the user has not chosen those.
        errors = [result[address] for address in self._servers if address in result]

        # A bad certificate or an old release is no reason to give up while another node may return.
        if any(error.code in TRANSIENT for error in errors):
            return self._report_outage(errors)
        return errors[0]

    def use_connection(self, connection: Connection) -> None:
        """Makes `connection` the channel's connection, and retires the former one.

        The main channel also lists the members on it from now on. Calls that wait at suspects may
        now have somewhere to go, so those are looked at again.
        """
        if self._connection:
            self._retire(self._connection)
        self._connection = connection
        self.node_id = connection.node_id
        self._is_outage_logged = False
        connection.on_late = self._main.probe
        connection.on_unhealthy = self._note_unhealthy

        if connection.address in self._servers:
            # The list is rotated so that it begins with the server in use.
            index = self._servers.index(connection.address)
            self._servers = self._servers[index:] + self._servers[:index]

        if self is self._main and connection.is_usable():
            self.probes.latency_margin_s = ROUND_TRIPS * connection.round_trip_s
            connection.watch_members(MemberWatch(self.known_nodes, self.loop_access, on_silence=self._redial))
        self._main._avoid_suspects()

    def _redial(self) -> None:
        """Replaces the connection at once, so that no call waits for a silent node."""
        self.begin_dial()
        if self._connection:
            self._retire(self._connection)

    def _report_outage(self, errors: list[NaradError]) -> NaradError:
        """Returns the error "no node answers". The main channel logs it once for each outage."""
        message = "no node answers: " + "; ".join(error.message for error in errors)

        # Calls are retried, by default for a minute. Without this the user sees nothing until then.
        if self is self._main and not self._is_outage_logged:
            log(logging.WARNING, "%s", message)
            self._is_outage_logged = True

        retry_after_ms = max(error.retry_after_ms for error in errors)
        return NaradError("unavailable", message, "are the addresses and the TLS settings right?", retry_after_ms)

    def _all_connections(self) -> list[Connection]:
        """Returns the current and retiring connections, also of the node channels."""
        connections = []
        for channel in self, *self.node_channels:
            for connection in {channel._connection, *channel.retiring}:
                if connection:
                    connections.append(connection)
        return connections

    def probe(self, connection: Connection) -> asyncio.Task[None] | None:
        """Probes the node of `connection`, and returns the probe's task if one is running."""
        siblings = [other for other in self._all_connections() if other.node_id == connection.node_id]
        probe = self.probes.probe(connection, siblings)

        if self.suspects.for_node(self.node_id):
            self.probes.probe_suspects()  # one of them may have recovered, and can take over
        return probe

    def _note_unhealthy(self, connection: Connection, cause: Cause) -> None:
        """Makes a suspect of a node that has reported itself as unhealthy."""
        self.suspects.add(connection.address, connection.node_id, cause, PROBE_INTERVAL_S)

    async def _after_probe(self) -> None:
        """Acts on what a probe has found out about the suspects."""
        async with self.loop_access():
            # Despite `loop_access`, an inline call that is stuck may still have the channel.
            if not self.is_detached:
                self._avoid_suspects()

    async def _wait_for_failover(self) -> None:
        """Gives a failover a short time to succeed, before a call goes to a suspect after all."""
        if not self.known_nodes.has_several_nodes():
            return
        if self.is_detached:
            await switch_to_event_loop()

        self.probes.probe_suspects()
        self._avoid_suspects()
        await self._failover.wait()

    def _avoid_suspects(self) -> None:
        """Moves calls away from suspects, or first looks for a healthy node to move them to.

        Without a connection it dials, if any call is open. If its own node is a suspect, it begins
        a failover. Otherwise this channel can take the calls, so those at suspects are abandoned.
        It is only for the main channel, and only while that is on the event loop.
        """
        if self.is_closed or not self.suspects.by_address:
            return

        if not self.current_connection():
            if any(connection.has_open_calls() for connection in self._all_connections()):
                self.begin_dial()
        elif self.suspects.for_node(self.node_id):
            self._failover.begin()
        else:
            for channel in self, *self.node_channels:
                channel._abandon_suspects()
            if self.has_workers():
                self._log_suspects()

    def _abandon_suspects(self) -> None:
        """Gives up the connections to suspects, so that new and repeatable calls go elsewhere."""
        # The channel lets go of its connection, whose open calls would otherwise keep the channel
        # from being detached. The connection stays on the event loop.
        if self._connection and self.suspects.for_node(self.node_id):
            self.retiring.add(self._connection)
            self._connection = None
            self.node_id = ""

        for connection in list(self.retiring):
            suspicion = self.suspects.for_node(connection.node_id)
            if not suspicion:
                continue

            if suspicion.cause == "disk_full":  # such a node still answers its open calls
                connection.retire()
                continue

            had_open_calls = connection.abandon()
            if had_open_calls:
                self._main.on_abandon()

    def _log_suspects(self) -> None:
        """Warns once of each suspect.

        Discovered addresses that have never answered are left out, since behind a proxy none does.
        """
        for address, suspicion in self.suspects.by_address.items():
            if suspicion.is_logged or self._connector.is_unverified(address):
                continue

            suspicion.is_logged = True
            node_id = suspicion.node_id or self.known_nodes.node_at(address)
            name = node_id or format_address(address)
            log(logging.WARNING, "avoiding %s: %s", name, EXPLANATIONS[suspicion.cause])
