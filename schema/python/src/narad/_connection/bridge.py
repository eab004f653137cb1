"""pycapnp's own RPC as a guest on a connection, for `Client.connected`.

Its messages pass through unchanged. It numbers its questions from 0, far below those of the session.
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


class _Thread(NativeLocal):  # type: ignore[misc]
    def __init__(self) -> None:
        self.loop: object = None
        self.kj: Any = None
        self.guests: weakref.WeakSet[RpcBridge] = weakref.WeakSet()


_thread = _Thread()


@fork.in_child
def _forget_guests() -> None:
    """The next event loop of the forking thread then ends the inherited one of Cap'n Proto."""
    fork.inherited.append((_thread.loop, list(_thread.guests)))
    _thread.guests.clear()


async def _start_kj() -> None:
    """Cap'n Proto's event loop is an asynchronous generator, which `asyncio.run` ends after the last task."""
    loop = asyncio.get_running_loop()
    if hasattr(loop, "_kj_loop"):
        return
    # A second one on a thread aborts the process, and event loops that are run by hand leave theirs behind.
    if hasattr(_thread.loop, "_kj_loop"):
        if any(bridge.node is not None for bridge in _thread.guests):
            raise RuntimeError("another event loop of this thread has an open client; close that first")
        await _thread.kj.__aexit__(None, None, None)
    _thread.kj = capnp.kj_loop()
    _thread.loop = loop
    await _thread.kj.__aenter__()


class RpcBridge(asyncio.Protocol):
    """pycapnp's objects must be freed on their own thread. So errors are returned: a traceback would keep them."""

    def __init__(self, transport: Transport, login: tuple[str, str] | None, limit_s: float) -> None:
        self._transport = transport
        self._frames = Frames()
        self.node: Any = None
        self._rpc: Any = None
        self._stream: Any = None
        self._pipe: asyncio.Transport | None = None
        self._ended: asyncio.Future[None] | None = None
        self._entering = spawn(self._enter_within(login, limit_s))

    async def entered(self) -> Any:
        """pycapnp's `Node`, or a `NaradError`."""
        await asyncio.wait([self._entering])
        if not self._entering.cancelled() and (error := self._entering.result()):
            return error
        return NaradError("unavailable", CLOSED, "try again") if self.node is None else self.node

    def close(self) -> None:
        self._entering.cancel()
        if self._ended:
            self._ended.cancel()
        for end in self._stream, self._pipe:
            if end:
                end.close()
        self.node = self._rpc = self._stream = self._pipe = None

    async def _enter_within(self, login: tuple[str, str] | None, limit_s: float) -> NaradError | None:
        try:
            return await with_timeout(limit_s, self._enter(login))
        except (asyncio.TimeoutError, capnp.KjException) as cause:
            return NaradError("unavailable", error_text(cause) or NO_ANSWER, "try again")

    async def _enter(self, login: tuple[str, str] | None) -> NaradError | None:
        await _start_kj()
        ours, theirs = socket.socketpair()
        fork.withhold(ours)
        fork.withhold(theirs)
        self._pipe, _ = await self._transport.loop.create_connection(lambda: self, sock=ours)
        self._transport.session.forward_to_bridge = self._pipe.write
        # pycapnp still reads what was passed on, such as a goodbye, and then the end of its stream.
        self._transport.on_close(self._pipe.close)
        self._stream = await capnp.AsyncIoStream.create_connection(sock=theirs)
        self._rpc = capnp.TwoPartyClient(self._stream)
        self.node = self._rpc.bootstrap().cast_as(schema.Node)
        self._ended = asyncio.ensure_future(self._rpc.on_disconnect())
        self._ended.add_done_callback(lambda _: self.close())
        _thread.guests.add(self)
        if login is None:
            return None
        answer = await self.node.login(*login)
        if answer._has("error"):
            return NaradError.read(answer.error)
        if self.node is not None:
            self.node = answer.session
        return None

    def data_received(self, data: bytes) -> None:
        try:
            if messages := b"".join(whole for whole, _ in self._frames.feed(data)):
                self._transport.write(messages)
        except ProtocolError as cause:  # a node would end the connection for such a message too
            self._transport.close(str(cause))

    def connection_lost(self, _: Exception | None) -> None:
        self._transport.close()
