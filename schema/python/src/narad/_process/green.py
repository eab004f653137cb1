"""Lets the package work with gevent and eventlet.

They may patch the standard library before or after this package is imported. The event loop of
blocking clients always has a native thread. In a greenlet it would go on in forked children, stall
while a handler computes, and look like a running event loop to every other greenlet.
"""

from __future__ import annotations

import _queue
import _socket
import contextlib
import functools
import importlib
import logging
import os
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from . import fork

Job = Callable[[], object]


def patched(module: str) -> str | None:
    """Returns the name of the library that has replaced `socket` or `threading`, or None."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent and gevent.is_module_patched(module):
        return "gevent"

    eventlet = sys.modules.get("eventlet.patcher")
    eventlet_name = "thread" if module == "threading" else module
    if eventlet and eventlet.is_monkey_patched(eventlet_name):
        return "eventlet"
    return None


def _native(module: str, name: str) -> Any:
    """Returns the unpatched `name` of a standard module, or None if the platform lacks it."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent and gevent.is_object_patched(module, name):
        return gevent.get_original(module, name)

    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and eventlet.already_patched:
        return getattr(eventlet.original(module), name, None)
    return getattr(importlib.import_module(module), name, None)


start_native_thread = _native("_thread", "start_new_thread")
native_thread_id = _native("_thread", "get_ident")
native_lock = _native("_thread", "allocate_lock")
NativeLocal = _native("_thread", "_local")
NativeSocket = _native("socket", "socket")
#: None on Windows.
native_poll = _native("select", "poll")
#: The flags of poll(2), which `select` lacks on Windows.
POLLIN = 1
POLLOUT = 4
# Neither library patches these modules.
NativeQueue: Any = _queue.SimpleQueue
native_getaddrinfo: Any = _socket.getaddrinfo


def _native_socket_pair() -> tuple[Any, Any]:
    """Returns two connected sockets that gevent and eventlet have not patched."""
    # Windows has no such system call, and `socket.socketpair` connects two TCP sockets there.
    make_pair = getattr(_socket, "socketpair", socket.socketpair)
    first, second = make_pair()
    return NativeSocket(fileno=first.detach()), NativeSocket(fileno=second.detach())


class Mailbox:
    """Carries callbacks from the event loop's thread to the greenlets of one thread.

    Only that thread may wake its greenlets.
    """

    def __init__(self, library: str) -> None:
        self.queue = importlib.import_module(f"{library}.queue").Queue
        self.spawn = importlib.import_module(library).spawn
        if library == "gevent":
            self._wait_readable = importlib.import_module("gevent.socket").wait_read
        else:
            self._wait_readable = functools.partial(importlib.import_module("eventlet.hubs").trampoline, read=True)
        self._jobs: deque[Job] = deque()
        self._reader, self._writer = _native_socket_pair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        # A forked child would take the reader out of eventlet's epoll, which both processes share.
        fork.withhold(self._reader)
        self._pid = os.getpid()
        #: How many calls that `expect` has registered have yet to end.
        self._calls = 0
        #: Whether a greenlet is running `_serve`.
        self._serving = False

    def __del__(self) -> None:
        if hasattr(self, "_reader"):  # `__init__` may have failed
            self._reader.close()
            self._writer.close()

    def expect(self, answer: Callable[[Any], object]) -> Callable[[Any], None]:
        """Registers a call, and returns the function with which another thread ends it.

        That function has `answer` called on this thread. Posted callbacks are run until every
        registered call has ended.
        """

        def arrive(result: Any) -> None:
            self._calls -= 1
            answer(result)

        self._calls += 1
        if not self._serving:
            self._serving = True
            self.spawn(self._serve)
        return lambda result: self.post(functools.partial(arrive, result))

    def post(self, job: Job) -> None:
        """Has the mailbox's thread run `job`. Any thread may call this."""
        self._jobs.append(job)
        with contextlib.suppress(BlockingIOError):  # enough wake-ups are waiting
            self._writer.send(b"!")

    def _serve(self) -> None:
        """Runs the posted callbacks, in a greenlet, until no registered call is left."""
        try:
            while self._calls:
                self._wait_readable(self._reader.fileno())
                # Greenlets survive a fork, and the wake-ups are the parent's.
                if self._pid != os.getpid():
                    return
                with contextlib.suppress(BlockingIOError):
                    self._reader.recv(1 << 16)
                while self._jobs and self._pid == os.getpid():
                    # A variable would keep the last callback and its result alive during the wait.
                    self._jobs.popleft()()
        finally:
            self._serving = False


_mailboxes = NativeLocal()
#: In the event loop's tasks, the mailbox of the greenlet that they work for.
caller: ContextVar[Mailbox | None] = ContextVar("narad_caller", default=None)


@fork.in_child
def _forget_mailbox() -> None:
    """Drops the parent's mailbox in a forked child."""
    fork.inherited.append(vars(_mailboxes).pop("mailbox", None))


def mailbox() -> Mailbox | None:
    """Returns this thread's mailbox, or None if the caller is a plain thread, which may block."""
    if "greenlet" not in sys.modules:
        return None

    library = patched("threading")
    if not library:
        library = patched("socket")
        if not library:
            return None

        # Only `socket` is patched, so threads are real. One counts as plain unless it is the main
        # thread or runs a greenlet.
        is_in_greenlet = sys.modules["greenlet"].getcurrent().parent is not None
        if not is_in_greenlet and threading.current_thread() is not threading.main_thread():
            return None

    if not hasattr(_mailboxes, "mailbox"):
        # On Windows other greenlets can run while the sockets connect, and may be first.
        vars(_mailboxes).setdefault("mailbox", Mailbox(library))
    found: Mailbox = _mailboxes.mailbox
    return found


_logger = logging.getLogger("narad")


def log(level: int, message: str, *args: object, error: BaseException | None = None) -> None:
    """Logs to the logger `narad`, in a greenlet if the work is done for one.

    The locks and sockets of such a program's log handlers belong to its greenlets' thread.
    """
    callers_mailbox = caller.get()
    if callers_mailbox:
        callers_mailbox.post(lambda: callers_mailbox.spawn(_logger.log, level, message, *args, exc_info=error))
    else:
        _logger.log(level, message, *args, exc_info=error, stacklevel=2)
