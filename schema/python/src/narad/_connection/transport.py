"""Moves bytes between a socket and its RPC session.

Normally the event loop reads and writes the socket. A blocking client can *detach* the transport
from the event loop, so that a caller runs its call *inline*, on its own thread.
"""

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

#: How long an inline call waits for its answer before it moves to the event loop. Other callers are
#: held up meanwhile, and after a longer wait the switch of threads costs little in comparison.
INLINE_WAIT_S = 0.01
#: The most reads in one iteration of the event loop. A large answer then takes few iterations, and
#: a flood of bytes stalls no other task.
_READS_MAX = 16
#: The write buffer is sent in pieces of this size, so that its progress can be seen.
_PIECE_BYTES = 128 << 10
#: The kernel's send queue must hold more than this to count as an upload. Small calls leave the
#: queue even if the node is paused, since its kernel still takes them.
_UPLOAD_MIN_BYTES = 4 << 10


class Transport:
    """A socket, its TLS state and the RPC session that runs over it.

    While it is detached, the event loop does not touch it, and its methods do not touch the event
    loop, except that a close sends it a thread-safe notice.
    """

    def __init__(self, sock: socket.socket, tls: Tls | None) -> None:
        self.session = Session()
        self.loop = asyncio.get_running_loop()
        self.is_detached = False
        #: How many times bytes have arrived.
        self.read_count = 0
        #: How many times an upload was seen to make progress.
        self._upload_steps = 0
        #: The size of the kernel's send queue at the last `sample_activity`.
        self._queued_bytes = 0
        self._socket = sock
        self._fileno = sock.fileno()
        self._tls = tls
        self._is_closed = False
        #: The bytes that the socket has not taken yet. Callers wait for their answers, which bounds
        #: the size.
        self._write_buffer: list[bytes] = []
        self._write_task: asyncio.Task[None] | None = None
        self._poll = native_poll() if native_poll else None
        if self._poll:
            self._poll.register(self._fileno, POLLIN)
        try:
            self.loop.add_reader(self._fileno, self.read)
            #: Whether the event loop supports `add_reader`. If not, `_run_until_closed` reads.
            self._has_reader = True
        except NotImplementedError:  # the default event loop of Windows
            self._has_reader = False
        self._lifetime_task = spawn(self._run_until_closed())
        self.on_close(self.close)

    async def _run_until_closed(self) -> None:
        """Runs for as long as the transport is open, and reads if `add_reader` is unsupported.

        `asyncio.run` cancels this task when it ends, and that closes the socket.
        """
        if self._has_reader:
            await self.loop.create_future()  # only a cancel ends this wait
        with contextlib.suppress(OSError):
            while not self._is_closed:
                self._handle_data(await self.loop.sock_recv(self._socket, READ_BYTES))

    def close(self, reason: str | None = None) -> None:
        """Closes the socket, and fails the unanswered calls with `reason`.

        Without a reason this is an orderly close. If polls may have leased records that no caller
        has taken, a *farewell* message then tells the node so, and those deliveries do not count.
        """
        if self._is_closed:
            return
        self._is_closed = True

        # The farewell must not land in the middle of a message that is half sent.
        if reason is None and not self._write_buffer and not self._write_task:
            self._send_farewell()

        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._stop_tasks()

        self._socket.close()
        self.session.end(Failure(reason or CLOSED))

    def _send_farewell(self) -> None:
        """Sends the session's last message, if it has one and the socket takes it."""
        farewell = self.session.farewell()
        if not farewell:
            return

        with contextlib.suppress(OSError):  # the node then sees a lost connection
            if self._tls:
                farewell = self._tls.encrypt(farewell)
            self._socket.send(farewell)

    def _stop_tasks(self) -> None:
        """Removes the socket from the event loop, and cancels the transport's tasks."""
        if self.is_detached:  # this may be a caller's thread, and the socket is removed already
            self.loop.call_soon_threadsafe(self._lifetime_task.cancel)
            return

        if self._has_reader:
            self.loop.remove_reader(self._fileno)
        if self._write_task:
            # The writer is removed at once: by the event loop's next iteration, the descriptor may
            # belong to another socket.
            if self._has_reader:
                self.loop.remove_writer(self._fileno)
            self._write_task.cancel()
        self._lifetime_task.cancel()

    def on_close(self, callback: Callable[[], object]) -> None:
        """Has the event loop call `callback` soon after the transport has closed."""
        self._lifetime_task.add_done_callback(lambda _: callback())

    def can_detach(self) -> bool:
        """Returns whether nothing is being written and no answer is awaited.

        It is always False on a platform without `select.poll`, which an inline call waits with.
        """
        return self._poll is not None and self._write_task is None and self.session.is_idle()

    def detach(self) -> None:
        """Takes the socket away from the event loop, so that a caller's thread can use it."""
        if not self._is_closed:
            self.loop.remove_reader(self._fileno)
        self.is_detached = True

    def attach(self) -> None:
        """Gives the socket back to the event loop, which then sends what is still buffered."""
        self.is_detached = False
        if not self._is_closed:
            self.loop.add_reader(self._fileno, self.read)
            self._start_draining()

    def wait_inline(self, question: Question) -> None:
        """Reads on the caller's thread until `question` is answered, for `INLINE_WAIT_S` at most.

        It does not wait while bytes are unwritten, since only the event loop can send those.
        """
        assert self._poll
        left_s = INLINE_WAIT_S
        deadline = time.monotonic() + left_s

        while question.outcome is None and not self._write_buffer and left_s > 0:
            is_readable = self._poll.poll(left_s * 1000)
            if not is_readable:
                return
            self.read()
            left_s = deadline - time.monotonic()

    def sample_activity(self) -> int:
        """Returns a counter that grows when bytes arrive or an upload makes progress.

        Progress is measured since the previous sample. It counts as a sign of life because a probe
        has to wait behind the upload.
        """
        queued_bytes = unacknowledged_bytes(self._socket)
        # The queue must have shrunk, and have been large: even a paused node takes small calls.
        if self._queued_bytes > max(queued_bytes, _UPLOAD_MIN_BYTES):
            self._upload_steps += 1
        self._queued_bytes = queued_bytes
        return self.read_count + self._upload_steps

    def has_unwritten(self) -> bool:
        """Returns whether bytes are waiting for the socket to take them."""
        return bool(self._write_buffer)

    def read(self) -> None:
        """Passes bytes that have arrived to the session, without waiting for more.

        It stops after `_READS_MAX` reads, and does nothing where `_run_until_closed` reads instead.
        """
        for _ in range(_READS_MAX):
            if self._is_closed or not self._has_reader:
                return
            try:
                data = self._socket.recv(READ_BYTES)
            except BlockingIOError:
                return
            except OSError as cause:
                self.close(_socket_error_text(cause))
                return
            self._handle_data(data)
            if len(data) < READ_BYTES:
                return

    def _handle_data(self, data: bytes) -> None:
        """Decrypts received bytes and feeds them to the session.

        Empty data is the end of the stream.
        """
        self.read_count += 1

        end_reason = None
        if not data:
            end_reason = CLOSED
        elif self._tls:
            data, end_reason = self._tls.decrypt(data)

        self.session.receive(data)
        if end_reason or self.session.ended:
            self.close(end_reason or CLOSED)
        else:
            self.flush()

    def flush(self) -> None:
        """Writes the messages that the session has queued."""
        if data := self.session.take_unsent():
            self.write(data)

    def write(self, data: bytes) -> None:
        """Sends `data`, which must be whole messages. What the socket does not take is buffered."""
        if self._is_closed:
            return

        sent_bytes = 0
        try:
            if self._tls:
                data = self._tls.encrypt(data)
            if not self._write_buffer and not self._write_task:  # earlier bytes go first
                sent_bytes = self._socket.send(data)
        except BlockingIOError:
            pass
        except OSError as cause:
            self._close_after_write_error(_socket_error_text(cause))
            return

        if sent_bytes < len(data):
            self._write_buffer.append(data[sent_bytes:])
            self._start_draining()

    def _start_draining(self) -> None:
        """Starts the task that sends the write buffer, if one is needed and may run."""
        if self._write_buffer and not self._write_task and not self.is_detached:
            self._write_task = spawn(self._drain_write_buffer(), self.loop)

    async def _drain_write_buffer(self) -> None:
        """Sends the write buffer in pieces, and closes the transport if that fails."""
        try:
            while self._write_buffer:
                data = memoryview(b"".join(self._write_buffer))
                self._write_buffer = []
                for start in range(0, len(data), _PIECE_BYTES):
                    await self.loop.sock_sendall(self._socket, data[start : start + _PIECE_BYTES])
                    self._upload_steps += 1
        except OSError as cause:
            self._close_after_write_error(str(cause))
        except asyncio.CancelledError:  # half a message may have been sent
            self.close()
            raise
        finally:
            self._write_task = None

    def _close_after_write_error(self, reason: str) -> None:
        """Reads what has arrived, and then closes the transport.

        The node may have sent a goodbye or a TLS alert before the write failed, and that explains
        the failure better.
        """
        self.read()
        self.close(reason)


def _socket_error_text(cause: OSError) -> str:
    """Returns the text of a socket's error, and raises any other `OSError` again.

    An error without an errno comes from the program's signal handler, as a `TimeoutError` can.
    """
    if cause.errno is None:
        raise cause
    return str(cause)
