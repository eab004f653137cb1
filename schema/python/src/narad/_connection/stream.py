"""Opens non-blocking sockets, and does TLS in memory, so that any thread can use them."""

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

#: The size of one read. It is below the size from which an allocation maps pages of its own.
READ_BYTES = 120 << 10
#: The most that a TLS record holds.
_RECORD_BYTES = 16 << 10
CLOSED = "the connection was closed"


class Tls:
    """Encrypts and decrypts the bytes of one connection in memory.

    There is no orderly TLS shutdown. Messages carry their own lengths, so an abrupt end hides
    nothing.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=NODE_NAME)

    async def handshake(self, sock: socket.socket) -> None:
        """Does the TLS handshake on a connected socket."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                self._tls.do_handshake()
                return  # the handshake's last bytes are sent with the first call
            except ssl.SSLWantReadError:
                await loop.sock_sendall(sock, self._outgoing.read())
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    sock.send(self._outgoing.read())  # the alert lets the node log the reason
                raise

            data = await loop.sock_recv(sock, READ_BYTES)
            if not data:
                raise ConnectionError(CLOSED)
            self._incoming.write(data)

    def encrypt(self, data: bytes) -> bytes:
        """Returns the TLS records to send for `data`."""
        self._tls.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> tuple[bytes, str | None]:
        """Returns the clear text of `data`, and the reason if the stream ends after it."""
        self._incoming.write(data)
        pieces = []
        end_reason = None

        try:
            while self._incoming.pending:
                piece = self._tls.read(_RECORD_BYTES)
                if not piece:
                    end_reason = CLOSED
                    break
                pieces.append(piece)
        except ssl.SSLWantReadError:  # the rest of a record has yet to arrive
            pass
        except ssl.SSLZeroReturnError:
            end_reason = CLOSED
        except ssl.SSLError as cause:
            end_reason = str(cause)

        return b"".join(pieces), end_reason


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Returns the bytes in the kernel's send queue, or 0 where the kernel does not tell."""
    if sys.platform == "linux":
        fileno = sock.fileno()
        if fileno >= 0:
            with contextlib.suppress(OSError):
                queued = fcntl.ioctl(fileno, termios.TIOCOUTQ, bytes(4))
                return int.from_bytes(queued, sys.byteorder)
    return 0


async def open_stream(entry: Any, context: ssl.SSLContext | None) -> tuple[socket.socket, Tls | None]:
    """Connects a socket to one entry of `resolve_host`, with TLS if there is a `context`."""
    family, kind, protocol, _, address = entry
    sock: socket.socket = NativeSocket(family, kind, protocol)
    try:
        fork.withhold(sock)  # a forked child must not hold it open
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(sock, address)

        tls = None
        if context:
            tls = Tls(context)
            await tls.handshake(sock)
        return sock, tls
    except BaseException:
        sock.close()
        raise


async def _look_up_name(host: str, port: int) -> Any:
    """Resolves a host name, on a thread of its own where one can be started.

    The event loop's executor is not used, since it may be full, consist of greenlets, or have been
    shut down by the interpreter's exit. Without a thread, the lookup blocks the event loop.
    """
    getaddrinfo = native_getaddrinfo if green.patched("socket") else socket.getaddrinfo
    answer = asyncio.get_running_loop().create_future()

    def run() -> None:
        """Does the lookup, and passes its entries or its exception to the event loop."""
        try:
            set_result_threadsafe(answer, getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:
            set_result_threadsafe(answer, error)

    if fork.comes_without_hooks():  # a second thread can hang a child of uWSGI's master
        run()
    else:
        try:
            green.start_native_thread(run, ())
        except RuntimeError:  # as in an exit function of Python 3.12.0
            run()

    found = await answer
    if isinstance(found, Exception):
        raise found
    return found


async def resolve_host(host: str, port: int) -> list[Any]:
    """Returns the `getaddrinfo` entries for a host name or a numeric address."""
    try:
        return list(native_getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    except OSError:  # a name, not an address
        return list(await _look_up_name(host, port))
