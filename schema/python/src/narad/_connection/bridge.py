"""Lets pycapnp's own RPC client share a connection, for `Client.connected`.

pycapnp talks to one end of a socket pair, and its messages pass through unchanged. It numbers its
questions from 0, far below those of the session, so their answers can be told apart.
"""

from __future__ import annotations

import asyncio
import socket
import weakref
from typing import Any

import capnp

from .._errors import NaradError
from .._process import fork
from .._process.green import NativeLocal
from .._protocol.frames import Frames, ProtocolError
from .._protocol.session import error_text
from .._records import schema
from .stream import CLOSED
from .transport import Transport
from .waiting import NO_ANSWER, spawn, with_timeout


class _ThreadState(NativeLocal):  # type: ignore[misc]
    """A thread's KJ event loop, which pycapnp runs on, and the asyncio loop that uses it."""

    def __init__(self) -> None:
        self.loop: object = None
        self.kj: Any = None
        self.bridges: weakref.WeakSet[RpcBridge] = weakref.WeakSet()


_thread = _ThreadState()


@fork.in_child
def _forget_bridges() -> None:
    """Drops the parent's bridges in a forked child.

    The next asyncio loop of the forking thread can then end the KJ event loop that it has
    inherited. The objects are kept alive, since pycapnp aborts if another thread frees them.
    """
    fork.inherited.append((_thread.loop, list(_thread.bridges)))
    _thread.bridges.clear()


async def _start_kj() -> None:
    """Starts pycapnp's KJ event loop for the running asyncio loop, unless it has one.

    The KJ loop is an asynchronous generator, which `asyncio.run` ends after the last task.
    """
    loop = asyncio.get_running_loop()
    if hasattr(loop, "_kj_loop"):  # pycapnp sets this attribute while its KJ loop runs
        return

    # A second KJ loop on a thread aborts the process, and an asyncio loop that is run by hand
    # leaves its KJ loop behind. So that one is ended first.
    if hasattr(_thread.loop, "_kj_loop"):
        if any(bridge.node is not None for bridge in _thread.bridges):
            raise RuntimeError("another event loop of this thread has an open client; close that first")
        await _thread.kj.__aexit__(None, None, None)

    _thread.kj = capnp.kj_loop()
    _thread.loop = loop
    await _thread.kj.__aenter__()


class RpcBridge(asyncio.Protocol):
    """Passes messages between a transport and pycapnp's RPC client.

    pycapnp's objects must be freed on their own thread. So errors are returned and not raised,
    since a traceback would keep those objects alive.
    """

    def __init__(self, transport: Transport, login: tuple[str, str] | None, limit_s: float) -> None:
        self._transport = transport
        self._frames = Frames()
        #: pycapnp's `Node`. It is None before the setup and after the close.
        self.node: Any = None
        self._rpc: Any = None
        #: pycapnp's end of the socket pair, and ours.
        self._stream: Any = None
        self._pipe: asyncio.Transport | None = None
        self._disconnected: asyncio.Future[None] | None = None
        self._setup_task = spawn(self._set_up_with_timeout(login, limit_s))

    async def wait_for_node(self) -> Any:
        """Waits until the bridge is set up, and returns pycapnp's `Node`, or a `NaradError`."""
        await asyncio.wait([self._setup_task])
        if not self._setup_task.cancelled():  # `close` cancels it
            error = self._setup_task.result()
            if error:
                return error

        if self.node is None:
            return NaradError("unavailable", CLOSED, "try again")
        return self.node

    def close(self) -> None:
        """Closes both ends of the socket pair, and drops pycapnp's objects.

        The end of the socket pair then closes the node's connection too, in `connection_lost`.
        """
        self._setup_task.cancel()
        if self._disconnected:
            self._disconnected.cancel()

        if self._stream:
            self._stream.close()
        if self._pipe:
            self._pipe.close()

        self.node = None
        self._rpc = None
        self._stream = None
        self._pipe = None

    async def _set_up_with_timeout(self, login: tuple[str, str] | None, limit_s: float) -> NaradError | None:
        """Runs `_set_up` for at most `limit_s`, and returns its error, if any."""
        try:
            return await with_timeout(limit_s, self._set_up(login))
        except (asyncio.TimeoutError, capnp.KjException) as cause:
            return NaradError("unavailable", error_text(cause) or NO_ANSWER, "try again")

    async def _set_up(self, login: tuple[str, str] | None) -> NaradError | None:
        """Connects pycapnp's client through a socket pair, logs in, and sets `node`.

        Returns the error if the login is refused.
        """
        await _start_kj()
        our_end, pycapnp_end = socket.socketpair()
        # A forked child must not hold either end open.
        fork.withhold(our_end)
        fork.withhold(pycapnp_end)

        self._pipe, _ = await self._transport.loop.create_connection(lambda: self, sock=our_end)
        self._transport.session.forward_to_bridge = self._pipe.write
        # After a close, pycapnp still reads what was passed on, such as a goodbye, and then the end
        # of its stream.
        self._transport.on_close(self._pipe.close)

        self._stream = await capnp.AsyncIoStream.create_connection(sock=pycapnp_end)
        self._rpc = capnp.TwoPartyClient(self._stream)
        self.node = self._rpc.bootstrap().cast_as(schema.Node)
        self._disconnected = asyncio.ensure_future(self._rpc.on_disconnect())
        self._disconnected.add_done_callback(lambda _: self.close())
        _thread.bridges.add(self)

        if login is None:
            return None

        answer = await self.node.login(*login)
        if answer._has("error"):
            return NaradError.read(answer.error)
        if self.node is not None:  # else the bridge was closed during the login
            self.node = answer.session
        return None

    def data_received(self, data: bytes) -> None:
        """Forwards pycapnp's messages to the node, each only once it is complete."""
        try:
            messages = b"".join(message for message, _ in self._frames.feed(data))
            if messages:
                self._transport.write(messages)
        except ProtocolError as cause:  # a node would end the connection for such a message too
            self._transport.close(str(cause))

    def connection_lost(self, _: Exception | None) -> None:
        """Closes the node's connection when pycapnp's side has ended."""
        self._transport.close()
