"""Moves the bytes between a socket and its session: on the event loop, or on a thread that has borrowed it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable

from .._process.green import POLLIN, native_poll
from .._protocol.session import Failure, Question, Session
from .stream import CLOSED, READ_BYTES, Tls, unacknowledged_bytes
from .waiting import spawn

#: How long a borrower waits for an answer before it leaves its call to the event loop. Other callers wait meanwhile,
#: and beside a longer wait the change of threads hardly counts.
INLINE_WAIT_S = 0.01
#: Reads for one turn of the event loop, so that a large answer takes few turns and a flood stalls no other task.
_READS_MAX = 16
#: A backlog is written in such pieces, so that its progress shows.
_PIECE_BYTES = 128 << 10
#: Less than this in the kernel's queue is no upload. A paused node's kernel takes small calls too.
_UPLOAD_MIN_BYTES = 4 << 10


class Transport:
    """While it is lent, the event loop leaves it alone, and its methods leave the event loop alone."""

    def __init__(self, connection: socket.socket, tls: Tls | None) -> None:
        self.session = Session()
        self.loop = asyncio.get_running_loop()
        self.is_detached = False
        #: How often bytes have come.
        self.read_count = 0
        self._upload_steps = 0
        self._queued_bytes = 0
        self._socket = connection
        self._number = connection.fileno()
        self._tls = tls
        self._is_closed = False
        #: What the socket has not taken yet. The callers wait for their answers, which bounds it.
        self._write_buffer: list[bytes] = []
        self._writing: asyncio.Task[None] | None = None
        self._poll = native_poll() if native_poll else None
        if self._poll:
            self._poll.register(self._number, POLLIN)
        try:
            self.loop.add_reader(self._number, self.read)
            self._has_reader = True
        except NotImplementedError:  # the default event loop of Windows
            self._has_reader = False
        self._living = spawn(self._live())
        self.on_close(self.close)

    async def _live(self) -> None:
        """`asyncio.run` cancels this at its end, which closes the socket."""
        if self._has_reader:
            await self.loop.create_future()
        with contextlib.suppress(OSError):
            while not self._is_closed:
                self._received(await self.loop.sock_recv(self._socket, READ_BYTES))

    def close(self, why: str | None = None, kind: type[Failure] = Failure) -> None:
        """Without `why` nothing has failed, so the node is told that what is still leased here was never read."""
        if self._is_closed:
            return
        self._is_closed = True

        if why is None and not self._write_buffer and not self._writing and (farewell := self.session.farewell()):
            with contextlib.suppress(OSError):  # the node then sees a lost connection
                self._socket.send(self._tls.encrypt(farewell) if self._tls else farewell)

        with contextlib.suppress(RuntimeError):  # the event loop is closed
            if self.is_detached:
                self.loop.call_soon_threadsafe(self._living.cancel)
            else:
                if self._has_reader:
                    self.loop.remove_reader(self._number)
                if self._writing:
                    if self._has_reader:
                        self.loop.remove_writer(self._number)  # the number may be another socket's by the next turn
                    self._writing.cancel()
                self._living.cancel()
        self._socket.close()
        self.session.end(kind(why or CLOSED))

    def on_close(self, callback: Callable[[], object]) -> None:
        """The event loop calls it soon after the end."""
        self._living.add_done_callback(lambda _: callback())

    def can_detach(self) -> bool:
        return self._poll is not None and self._writing is None and self.session.is_idle()

    def detach(self) -> None:
        if not self._is_closed:
            self.loop.remove_reader(self._number)
        self.is_detached = True

    def attach(self) -> None:
        self.is_detached = False
        if not self._is_closed:
            self.loop.add_reader(self._number, self.read)
            self._write_later()

    def wait_inline(self, question: Question) -> None:
        """Blocks the borrower until the answer has come, or `BORROWED_WAIT_S` is over."""
        assert self._poll
        left_s = INLINE_WAIT_S
        end = time.monotonic() + left_s
        while question.outcome is None and not self._write_buffer and left_s > 0 and self._poll.poll(left_s * 1000):
            self.read()
            left_s = end - time.monotonic()

    def sample_activity(self) -> int:
        """A count that grows when bytes come, or an upload gets on. A probe waits behind that."""
        queued_bytes = unacknowledged_bytes(self._socket)
        if self._queued_bytes > max(queued_bytes, _UPLOAD_MIN_BYTES):
            self._upload_steps += 1
        self._queued_bytes = queued_bytes
        return self.read_count + self._upload_steps

    def has_unwritten(self) -> bool:
        return bool(self._write_buffer)

    def read(self) -> None:
        """Takes what has come, without waiting."""
        for _ in range(_READS_MAX):
            if self._is_closed or not self._has_reader:
                return
            try:
                data = self._socket.recv(READ_BYTES)
            except BlockingIOError:
                return
            except OSError as cause:
                return self.close(_of_socket(cause))
            self._received(data)
            if len(data) < READ_BYTES:
                return

    def _received(self, data: bytes) -> None:
        self.read_count += 1
        end = None if data else CLOSED
        if data and self._tls:
            data, end = self._tls.decrypt(data)
        self.session.receive(data)
        if end or self.session.ended:
            self.close(end or CLOSED)
        else:
            self.flush()

    def flush(self) -> None:
        if data := self.session.take_unsent():
            self.write(data)

    def write(self, data: bytes) -> None:
        """Sends whole messages."""
        if self._is_closed:
            return
        try:
            data = self._tls.encrypt(data) if self._tls else data
            sent_bytes = 0 if self._write_buffer or self._writing else self._socket.send(data)
        except BlockingIOError:
            sent_bytes = 0
        except OSError as cause:
            return self._break(_of_socket(cause))
        if sent_bytes < len(data):
            self._write_buffer.append(data[sent_bytes:])
            self._write_later()

    def _write_later(self) -> None:
        if self._write_buffer and not self._writing and not self.is_detached:
            self._writing = spawn(self._drain_write_buffer(), self.loop)

    async def _drain_write_buffer(self) -> None:
        try:
            while self._write_buffer:
                data = memoryview(b"".join(self._write_buffer))
                self._write_buffer = []
                for at in range(0, len(data), _PIECE_BYTES):
                    await self.loop.sock_sendall(self._socket, data[at : at + _PIECE_BYTES])
                    self._upload_steps += 1
        except OSError as cause:
            self._break(str(cause))
        except asyncio.CancelledError:  # a part of a message may have left
            self.close()
            raise
        finally:
            self._writing = None

    def _break(self, why: str) -> None:
        """A goodbye or a TLS alert may have come before the write failed, and says more."""
        self.read()
        self.close(why)


def _of_socket(cause: OSError) -> str:
    if cause.errno is None:  # a signal handler has raised it, as a `TimeoutError`
        raise cause
    return str(cause)
