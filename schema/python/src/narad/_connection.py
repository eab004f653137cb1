"""One connection at a time, to whichever server answers, and single attempts of calls on it.

pycapnp's objects must be freed on their own thread. So answers are copied out here, and errors are returned,
not raised: a traceback would keep those objects alive.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import re
import socket
import ssl
import sys
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import capnp

from . import _fork
from ._credentials import NODE_NAME, Credentials, certificate_error, explain_no_login, load
from ._errors import ELSEWHERE, TRANSIENT, NaradError
from ._green import NativeLocal, NativeSocket, log, native_getaddrinfo
from ._records import schema
from ._roster import Address, Roster, address, read_members

T = TypeVar("T")
Send = Callable[[Any], Awaitable[Any]]

#: The reason with which a stopping node aborts a connection. No call that is still unanswered was started.
_GOODBYE = "narad:goodbye"
#: The message for a method that the node lacks.
TOO_OLD = "the node is too old for this call"
#: For TCP and TLS together; allows for two lost SYNs.
_CONNECT_S = 5.0
#: Learned addresses that a round of dials tries, and the time of each. Behind a proxy none of them answers.
_LEARNED_DIALS = 2
_LEARNED_CONNECT_S = 1.5
#: How often the members are asked for: sooner than a node can join and another be drained.
_MEMBERS_S = 2.0
#: The same after a failure, and at a node before 0.10.0, which asks the leader.
_MEMBERS_SLOW_S = 10.0
_BROKEN = (OSError, asyncio.TimeoutError, capnp.KjException)


class _Thread(NativeLocal):  # type: ignore[misc,valid-type]
    def __init__(self) -> None:
        self.loop: object = None
        self.kj: Any = None
        self.connections: weakref.WeakSet[Connection] = weakref.WeakSet()


_thread = _Thread()


@_fork.in_child
def _forget_connections() -> None:
    """The next event loop of the forking thread then ends the inherited one of Cap'n Proto."""
    _fork.inherited.append((_thread.loop, list(_thread.connections)))
    _thread.connections.clear()


async def _start_kj() -> None:
    """Cap'n Proto's event loop is an asynchronous generator, which `asyncio.run` ends after the last task."""
    loop = asyncio.get_running_loop()
    if hasattr(loop, "_kj_loop"):
        return
    # A second one on a thread aborts the process, and event loops that are run by hand leave theirs behind.
    if hasattr(_thread.loop, "_kj_loop"):
        if any(connection.node is not None for connection in _thread.connections):
            raise RuntimeError("another event loop of this thread has an open client; close that first")
        await _thread.kj.__aexit__(None, None, None)
    _thread.loop, _thread.kj = loop, capnp.kj_loop()
    await _thread.kj.__aenter__()


def _words(cause: BaseException) -> str:
    """Without C++ files, assertions and stacks."""
    text = cause.description if isinstance(cause, capnp.KjException) else str(cause)
    line = re.sub(r"\S+\.(c\+\+|h):\d+: (failed: )?|\bexpected [^;]+; ", "", text.partition("\n")[0])
    return line or ("no answer in time" if isinstance(cause, asyncio.TimeoutError) else "the connection was closed")


async def _open_socket(host: str, port: int) -> socket.socket:
    """Connects here, because pycapnp does not show the socket that it would make."""
    loop = asyncio.get_running_loop()
    try:
        found = native_getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except OSError:  # a name, not an address
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    failures = []
    for family, kind, protocol, _, place in found:
        try:
            with contextlib.ExitStack() as unless_connected:
                connection: socket.socket = unless_connected.enter_context(NativeSocket(family, kind, protocol))
                _fork.withhold(connection)
                connection.setblocking(False)
                await loop.sock_connect(connection, place)
                unless_connected.pop_all()
                return connection
        except OSError as failure:
            failures.append(str(failure))
    raise OSError(", ".join(failures))


async def _open_stream(host: str, port: int, tls: ssl.SSLContext | None) -> Any:
    connection, name = await _open_socket(host, port), NODE_NAME if tls else None
    return await capnp.AsyncIoStream.create_connection(sock=connection, ssl=tls, server_hostname=name)


class Connection:
    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._rpc = capnp.TwoPartyClient(stream)
        self.node = self._rpc.bootstrap().cast_as(schema.Node)
        # Noticed at once, so that the next command is not left in doubt by a connection that was dead before it.
        self._ended = asyncio.ensure_future(self._rpc.on_disconnect())
        self._ended.add_done_callback(lambda _: self.close())
        self._calls = 0
        self._retired = False
        self._watching: asyncio.Task[None] | asyncio.TimerHandle | None = None
        _thread.connections.add(self)

    def close(self) -> None:
        if self.node is not None:
            self._ended.cancel()
            if self._watching:
                self._watching.cancel()
            self._stream.close()
            self.node = self._rpc = self._stream = None

    def retire(self) -> None:
        """Closes after the calls under way have their answers. Closing at once would leave their outcome unknown."""
        self._retired = True
        if not self._calls:
            self.close()

    def takes_calls(self) -> bool:
        return self.node is not None and not self._retired

    def watch_members(self, roster: Roster) -> None:
        """Keeps the roster fresh while this connection lasts, also if it is idle."""
        self._watching = asyncio.create_task(self._learn_members(roster))

    async def _learn_members(self, roster: Roster) -> None:
        is_local = False
        # A failure here must not end the connection under the program's calls.
        with contextlib.suppress(*_BROKEN):
            answer = await within(_MEMBERS_SLOW_S, self.node.members(local=True))
            roster.learn(read_members(answer.members), is_whole=True)
            is_local = answer.local
        if self.takes_calls():
            pause_s = _MEMBERS_S if is_local else _MEMBERS_SLOW_S
            self._watching = asyncio.get_running_loop().call_later(pause_s, self.watch_members, roster)

    async def greet(self, place: Address, roster: Roster, login: tuple[str, str] | None) -> NaradError | None:
        # In TLS 1.3 a client learns only from its first read that its certificate was refused.
        answer = await self.node.info()
        if not roster.admits(place, answer.info.id, answer.info.incarnation, answer.cluster):
            why = f"node {answer.info.id} answers there, and is no known member of this cluster"
            return NaradError("unavailable", f"{place[0]}:{place[1]}: {why}")
        if self.node is None:
            return NaradError("unavailable", "the connection was closed", "try again")
        if login is None:
            return None
        answer = await self.node.login(*login)
        if answer._has("error"):
            return NaradError.read(answer.error)
        if self.node is not None:
            self.node = answer.session
        return None

    async def ask(self, send: Send, read: Callable[[Any], T]) -> T | NaradError | TypeError:
        if self.node is None:
            return NaradError("unavailable", "the connection was closed", "try again")
        try:
            sent = send(self.node)
        except (capnp.KjException, AttributeError, OverflowError, TypeError, ValueError) as cause:
            return TypeError(f"an argument does not fit: {_words(cause)}")
        self._calls += 1
        try:
            answer = await sent
            return NaradError.read(answer.error) if hasattr(answer, "error") and answer._has("error") else read(answer)
        except capnp.KjException as cause:
            return self.lost(cause)
        finally:
            sent = answer = None  # type: ignore[assignment]
            self._calls -= 1
            if self._retired:
                self.retire()

    def lost(self, cause: BaseException) -> NaradError:
        if getattr(cause, "type", None) == "UNIMPLEMENTED":
            return NaradError("unsupported", TOO_OLD, "upgrade it")
        if getattr(cause, "type", None) == "DISCONNECTED" and _words(cause).endswith(_GOODBYE):
            self.retire()
            return NaradError("shuttingDown", "this node is shutting down", "use another node")
        self.close()
        return NaradError(
            "unknownOutcome",
            f"the answer of a node was lost: {_words(cause)}",
            "look at the state before you try again",
        )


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
        self._closed = False
        self._is_main = True
        self._outage_logged = False

    def unconnected(self) -> Line:
        """A line with the same settings."""
        line = copy.copy(self)
        line._connection = line._dialling = None
        line._retiring = weakref.WeakSet()
        line._outage_logged = False
        return line

    def beside(self, server: str) -> Line:
        """A line with the same settings to one other node. Its outages are not logged, since this line takes over."""
        line = self.unconnected()
        line._servers, line._is_main = [address(server)], False
        return line

    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.takes_calls()

    def close(self) -> None:
        self._closed = True
        if self._dialling:
            self._dialling.cancel()
        for connection in [self._connection, *self._retiring]:
            if connection:
                connection.close()

    def drop(self) -> None:
        """Makes the next call dial anew."""
        if self._connection:
            self._retire(self._connection)

    def _retire(self, connection: Connection) -> None:
        self._retiring.add(connection)
        connection.retire()

    async def attempt(self, send: Send, read: Callable[[Any], T], wait_s: float = 0.0) -> T | NaradError:
        for _ in range(2):
            connection = await self.connected()
            if isinstance(connection, NaradError):
                return connection
            try:
                result = await within(self._call_s + wait_s, connection.ask(send, read))
            except asyncio.TimeoutError as cause:
                return connection.lost(cause)
            if isinstance(result, TypeError):
                raise result
            if not isinstance(result, NaradError):
                return result
            error = explain_no_login(result, self._credentials)
            if error.code in ELSEWHERE or error.detail == "login_ended":
                self._retire(connection)
            if error.detail != "login_ended":  # else once more: the file may have the new secret
                break
        return error

    async def connected(self) -> Connection | NaradError:
        while not self._closed:
            if self._connection and self._connection.takes_calls():
                return self._connection
            # Shared, so that a wrong password is tried once and not by every waiting call.
            if self._dialling is None or self._dialling.done():
                self._dialling = asyncio.create_task(self._dial_any())
            dialling = self._dialling
            await asyncio.wait([dialling])
            if not dialling.cancelled():
                return dialling.result()
        raise RuntimeError("the client is closed")

    async def _dial_any(self) -> Connection | NaradError:
        await _start_kj()
        errors = []
        for _ in range(len(self._servers)):
            self._servers = self._servers[1:] + self._servers[:1]
            result = await self._dial(self._servers[-1], _CONNECT_S)
            if isinstance(result, Connection) or result.detail == "wrong_secret":
                self._outage_logged = False
                return result
            errors.append(result)
        # What is wrong with these is not told: the user has not chosen them.
        for place in self.roster.others(_LEARNED_DIALS) if self._is_main else []:
            if isinstance(result := await self._dial(place, _LEARNED_CONNECT_S), Connection):
                self._outage_logged = False
                return result
        # One node's bad certificate is no reason to give up while another may come back.
        if any(error.code in TRANSIENT for error in errors):
            message = "no node answers: " + "; ".join(error.message for error in errors)
            # Once for each outage: calls are retried for a minute, and would be silent until then.
            if self._is_main and not self._outage_logged:
                log(logging.WARNING, "%s", message)
                self._outage_logged = True
            advice_ms = max(error.retry_after_ms for error in errors)
            return NaradError("unavailable", message, "are the addresses and the TLS settings right?", advice_ms)
        return errors[0]

    async def _dial(self, place: Address, connect_s: float) -> Connection | NaradError:
        (host, port), connection, tls = place, None, None
        try:
            tls, login = load(self._credentials)
            connection = Connection(await within(connect_s, _open_stream(host, port, tls)))
            if error := await within(self._call_s, connection.greet(place, self.roster, login)):
                return error
            self._connection = connection
            if self._is_main and connection.takes_calls():
                connection.watch_members(self.roster)
            return connection
        except NaradError as unreadable:
            return unreadable
        except _BROKEN as cause:
            server, why = f"{host}:{port}", _words(cause)
            if getattr(cause, "type", None) == "UNIMPLEMENTED":
                return NaradError("unsupported", f"{server} is too old for logins", "upgrade it")
            return certificate_error(server, why, tls) or NaradError("unavailable", f"{server}: {why}")
        finally:
            if connection and connection is not self._connection:
                connection.close()


async def within(seconds: float, work: Awaitable[T]) -> T:
    """`asyncio.wait_for`, which before Python 3.12 can swallow a cancellation."""
    if sys.version_info >= (3, 11, 3):
        async with asyncio.timeout(seconds):  # saves a task for each call
            return await work
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise asyncio.TimeoutError
        return task.result()
    finally:
        task.cancel()
        del task, work  # the task holds its exception, and that this frame
