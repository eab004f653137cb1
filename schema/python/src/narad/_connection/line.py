"""One connection at a time, to whichever server answers."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar

from .._credentials import Credentials, certificate_error, explain_no_login, load
from .._errors import ELSEWHERE, TRANSIENT, NaradError
from .._process.green import log
from .._protocol.session import MALFORMED, Failure, Unimplemented, words
from .channel import Channel
from .connection import Connection, Send, Watch
from .roster import Address, Roster, address
from .stream import CLOSED, open_stream
from .waiting import NO_ANSWER, spawn, to_event_loop, within

T = TypeVar("T")

#: For TCP and TLS together; allows for two lost SYNs.
_CONNECT_S = 5.0
#: Learned addresses that a round of dials tries, and the time of each. Behind a proxy none of them answers.
_LEARNED_DIALS = 2
_LEARNED_CONNECT_S = 1.5


class Line:
    """Replaces its connection when that has ended: at one of the given servers, or else at another member."""

    def __init__(self, servers: Sequence[str], credentials: Credentials, call_s: float) -> None:
        if isinstance(servers, str) or not all(isinstance(server, str) for server in servers):
            raise TypeError('servers must be a list, as in ["127.0.0.1:7420"]')
        self._servers = [address(server) for server in servers]
        if not self._servers:
            raise ValueError("a client needs the address of at least one node")
        self.roster = Roster(self._servers)
        self._credentials = credentials
        self._call_s = call_s
        self._connection: Connection | None = None
        self._retiring: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._dialling: asyncio.Task[Connection | NaradError] | None = None
        #: Where the latest dial went.
        self._dialled = self._servers[0]
        self.is_closed = False
        self._is_main = True
        self._outage_logged = False
        #: A blocking caller uses the line on its own thread.
        self.is_lent = False
        #: Surrounds what a connection does by itself on the event loop.
        self.access: Callable[[], AbstractAsyncContextManager[object]] = contextlib.AsyncExitStack

    def unconnected(self) -> Line:
        """A line with the same settings."""
        line = copy.copy(self)
        line._connection = line._dialling = None
        line._retiring = weakref.WeakSet()
        line._outage_logged = line.is_lent = False
        return line

    def again(self) -> Line:
        """A line with the same settings that dials the same server first, so that no record overtakes another."""
        line = self.unconnected()
        line._servers = self._servers[-1:] + self._servers[:-1] if self._connection else self._servers
        return line

    def beside(self, server: str, call_max_s: float) -> Line:
        """A line with the same settings to one other node. Its outages are not logged, since this line takes over."""
        line = self.unconnected()
        line._servers = [address(server)]
        line._is_main = False
        line._call_s = min(self._call_s, call_max_s)
        return line

    def leads_to(self, node_id: str) -> bool:
        return self._connection is not None and self._connection.node_id == node_id

    def open_connection(self) -> Connection | None:
        if connection := self._connection:
            connection.catch_up()
            if connection.takes_calls():
                return connection
        return None

    def is_at_rest(self) -> bool:
        """No call, dial or write is under way, so the line can be lent."""
        is_dialling = self._dialling is not None and not self._dialling.done()
        return not is_dialling and (self._connection is None or self._connection.is_at_rest())

    def lend(self) -> None:
        self.is_lent = True
        if self._connection:
            self._connection.channel.lend()

    def take_back(self) -> None:
        self.is_lent = False
        if self._connection:
            self._connection.channel.take_back()

    def close(self) -> None:
        self.is_closed = True
        for connection in [self._connection, *self._retiring]:
            if connection:
                connection.close()
        if self._dialling and not self._dialling.done():
            self._dialling.cancel()

    def drop(self) -> None:
        """Makes the next call dial anew."""
        if self._connection:
            self._retire(self._connection)

    def _retire(self, connection: Connection) -> None:
        self._retiring.add(connection)
        connection.retire()

    async def attempt(self, send: Send, read: Callable[[Any], T], wait_s: float = 0.0) -> T | NaradError:
        for _ in range(2):
            connection = self.open_connection() or await self.connected()
            if isinstance(connection, NaradError):
                return connection
            result = await connection.ask(send, read, self._call_s + wait_s)
            if not isinstance(result, NaradError):
                return result
            error = explain_no_login(result, self._credentials)
            if error.code in ELSEWHERE or error.detail == "login_ended":
                self._retire(connection)
            if error.detail != "login_ended":  # else once more: the file may have the new secret
                break
        return error

    async def connected(self) -> Connection | NaradError:
        while not self.is_closed:
            if connection := self.open_connection():
                return connection
            if self.is_lent:
                await to_event_loop()
                continue

            # The dial goes on for later calls, since it may take longer than an attempt.
            dialling = self.begin_dial()
            await asyncio.wait([dialling], timeout=self._call_s)
            if not dialling.done():
                return self._no_node([NaradError("unavailable", f"{_name(self._dialled)}: {NO_ANSWER}")])
            if not dialling.cancelled():
                return dialling.result()
        raise RuntimeError("the client is closed")

    async def guest_node(self) -> Any:
        """pycapnp's `Node` on this line's connection, or a `NaradError`."""
        connection = await self.connected()
        return connection if isinstance(connection, NaradError) else await connection.guest_node(self._call_s)

    def begin_dial(self) -> asyncio.Task[Connection | NaradError]:
        """Calls share it, so that a wrong password is tried once and not by each of them."""
        if self._dialling is None or self._dialling.done():
            self._dialling = spawn(self._dial_any())
        return self._dialling

    async def wait_for_dial(self, most_s: float) -> None:
        if self._dialling and not self._dialling.done():
            await asyncio.wait([self._dialling], timeout=most_s)

    def _leave_silent_node(self) -> None:
        """Dials another node now, so that the next call does not have to wait for this one."""
        self.roster.dead |= {self._dialled}
        self.begin_dial()
        self.drop()

    def _places(self) -> Iterator[tuple[Address, bool]]:
        """Where a round of dials goes, and whether the user has given that address."""
        dead = []
        for _ in range(len(self._servers)):
            self._servers = self._servers[1:] + self._servers[:1]
            if self._servers[-1] in self.roster.dead:
                dead.append(self._servers[-1])
            else:
                yield self._servers[-1], True

        for place in self.roster.others(_LEARNED_DIALS) if self._is_main else []:
            yield place, False
        for place in dead:
            yield place, True

    async def _dial_any(self) -> Connection | NaradError:
        # The first round leaves a silent address within an attempt. Later ones wait for a slow one.
        most_s = _CONNECT_S if self._outage_logged else self._call_s

        errors = []
        for place, is_given in self._places():
            self._dialled = place
            result = await self._dial(place, min(_CONNECT_S if is_given else _LEARNED_CONNECT_S, most_s))
            if isinstance(result, Connection) or (is_given and result.detail == "wrong_secret"):
                self._outage_logged = False
                return result
            if is_given:  # what is wrong with the others is not told: the user has not chosen them
                errors.append(result)

        # One node's bad certificate is no reason to give up while another may come back.
        return self._no_node(errors) if any(error.code in TRANSIENT for error in errors) else errors[0]

    def _no_node(self, errors: list[NaradError]) -> NaradError:
        message = "no node answers: " + "; ".join(error.message for error in errors)

        # Once for each outage: calls are retried for a minute, and would be silent until then.
        if self._is_main and not self._outage_logged:
            log(logging.WARNING, "%s", message)
            self._outage_logged = True

        advice_ms = max(error.retry_after_ms for error in errors)
        return NaradError("unavailable", message, "are the addresses and the TLS settings right?", advice_ms)

    async def _dial(self, place: Address, connect_s: float) -> Connection | NaradError:
        host, port = place
        connection = None
        tls = None
        try:
            tls, login = load(self._credentials)
            connection = Connection(Channel(*await within(connect_s, open_stream(host, port, tls))))
            if error := await within(self._call_s, connection.greet(place, self.roster, login)):
                return error
            self._connection = connection
            if self._is_main and connection.takes_calls():
                connection.watch_members(Watch(self.roster, self.access, self._leave_silent_node))
            return connection
        except NaradError as unreadable:
            return unreadable
        except (OSError, asyncio.TimeoutError, Failure, *MALFORMED) as cause:
            server = _name(place)
            why = words(cause) or (NO_ANSWER if isinstance(cause, asyncio.TimeoutError) else CLOSED)
            if isinstance(cause, Unimplemented):
                return NaradError("unsupported", f"{server} is too old for logins", "upgrade it")
            return certificate_error(server, why, tls) or NaradError("unavailable", f"{server}: {why}")
        finally:
            if connection and connection is not self._connection:
                connection.close()


def _name(place: Address) -> str:
    return f"{place[0]}:{place[1]}"
