"""Opens a socket that never blocks, and does TLS on it without an event loop, so that any thread can use it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import sys
from typing import Any

from .._credentials import NODE_NAME
from .._process import fork, green
from .._process.green import NativeSocket, native_getaddrinfo
from .waiting import set_result_threadsafe

if sys.platform == "linux":
    import fcntl
    import termios

#: Below the size from which an allocation maps pages of its own.
READ_BYTES = 120 << 10
#: The most that a TLS record holds.
_RECORD_BYTES = 16 << 10
CLOSED = "the connection was closed"


class Tls:
    """TLS in memory. There is no orderly shutdown: messages have their own lengths, so an abrupt end hides nothing."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_hostname=NODE_NAME)

    async def shake_hands(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                self._tls.do_handshake()
                return  # the last flight leaves with the first call
            except ssl.SSLWantReadError:
                await loop.sock_sendall(connection, self._out.read())
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    connection.send(self._out.read())  # the alert tells the node's log why
                raise
            if not (data := await loop.sock_recv(connection, READ_BYTES)):
                raise ConnectionError(CLOSED)
            self._in.write(data)

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._out.read()

    def decrypt(self, data: bytes) -> tuple[bytes, str | None]:
        """The clear text, and why the stream ends after it, if it does."""
        self._in.write(data)
        pieces = []
        end = None
        try:
            while self._in.pending and not end:
                pieces.append(self._tls.read(_RECORD_BYTES))
                end = None if pieces[-1] else CLOSED
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as cause:
            end = CLOSED if isinstance(cause, ssl.SSLZeroReturnError) else str(cause)
        return b"".join(pieces), end


def unacknowledged_bytes(connection: socket.socket) -> int:
    """What the kernel has taken and not yet delivered, or 0 where it does not tell."""
    if sys.platform == "linux" and (number := connection.fileno()) >= 0:
        with contextlib.suppress(OSError):
            return int.from_bytes(fcntl.ioctl(number, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


async def open_stream(entry: Any, context: ssl.SSLContext | None) -> tuple[socket.socket, Tls | None]:
    """`entry` is one of `addresses_of`."""
    family, kind, protocol, _, address = entry
    connection: socket.socket = NativeSocket(family, kind, protocol)
    try:
        fork.withhold(connection)
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(connection, address)

        if tls := Tls(context) if context else None:
            await tls.shake_hands(connection)
        return connection, tls
    except BaseException:
        connection.close()
        raise


async def _look_up(host: str, port: int) -> Any:
    """On a thread of its own: the event loop's executor may be full, made of greenlets, or ended by the exit."""
    getaddrinfo = native_getaddrinfo if green.patched("socket") else socket.getaddrinfo
    answer = asyncio.get_running_loop().create_future()

    def run() -> None:
        try:
            set_result_threadsafe(answer, getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:
            set_result_threadsafe(answer, error)

    if fork.comes_without_hooks():
        run()
    else:
        try:
            green.start_native_thread(run, ())
        except RuntimeError:  # as in an exit function of Python 3.12.0
            run()

    if isinstance(found := await answer, Exception):
        raise found
    return found


async def resolve_host(host: str, port: int) -> list[Any]:
    """The entries of `getaddrinfo`."""
    try:
        return list(native_getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except OSError:  # a name, not an address
        return list(await _look_up(host, port))
