"""Living with gevent and eventlet, which may patch the standard library before or after this package is imported.

The event loop of blocking clients always has a native thread. In a greenlet it would go on in forked children, stand
still while a handler computes, and look like a running event loop to every other greenlet.
"""

from __future__ import annotations

import _queue
import _socket
import contextlib
import functools
import importlib
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from . import fork

Job = Callable[[], object]


def patched(module: str) -> str | None:
    """The library that has replaced `socket` or `threading`, if any."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched(module):
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and eventlet.is_monkey_patched("thread" if module == "threading" else module):
        return "eventlet"
    return None


def _native(module: str, name: str) -> Any:
    if gevent := sys.modules.get("gevent.monkey"):
        if gevent.is_object_patched(module, name):
            return gevent.get_original(module, name)
    if (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.already_patched:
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


class Mailbox:
    """Carries jobs from the event loop to the greenlets of one thread. Only that thread may wake them."""

    def __init__(self, library: str) -> None:
        self.queue = importlib.import_module(f"{library}.queue").Queue
        self.spawn = importlib.import_module(library).spawn
        if library == "gevent":
            self._wait_readable = importlib.import_module("gevent.socket").wait_read
        else:
            self._wait_readable = functools.partial(importlib.import_module("eventlet.hubs").trampoline, read=True)
        self._jobs: deque[Job] = deque()
        self._reader, self._writer = (NativeSocket(fileno=end.detach()) for end in _socket.socketpair())
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        fork.withhold(self._reader)  # a child would take it out of eventlet's epoll, which both share
        self._pid = os.getpid()
        self._calls = 0
        self._serving = False

    def __del__(self) -> None:
        if hasattr(self, "_reader"):
            self._reader.close()
            self._writer.close()

    def expect(self, answer: Callable[[Any], object]) -> Callable[[Any], None]:
        """Returns the function that ends a call from another thread. Jobs are run until every call has ended."""

        def arrive(result: Any) -> None:
            self._calls -= 1
            answer(result)

        self._calls += 1
        if not self._serving:
            self._serving = True
            self.spawn(self._serve)
        return lambda result: self.post(functools.partial(arrive, result))

    def post(self, job: Job) -> None:
        self._jobs.append(job)
        with contextlib.suppress(BlockingIOError):  # enough wake-ups are waiting
            self._writer.send(b"!")

    def _serve(self) -> None:
        try:
            while self._calls:
                self._wait_readable(self._reader.fileno())
                if self._pid != os.getpid():  # greenlets survive a fork, and the wake-ups are the parent's
                    return
                with contextlib.suppress(BlockingIOError):
                    self._reader.recv(1 << 16)
                while self._jobs and self._pid == os.getpid():
                    self._jobs.popleft()()
        finally:
            self._serving = False


_mailboxes = NativeLocal()
#: In the event loop's tasks: the mailbox of the greenlet that they work for.
caller: ContextVar[Mailbox | None] = ContextVar("narad_caller", default=None)


@fork.in_child
def _forget_mailbox() -> None:
    fork.inherited.append(vars(_mailboxes).pop("mailbox", None))


def mailbox() -> Mailbox | None:
    """This thread's mailbox, or None if the caller is a plain thread, which may simply block."""
    if "greenlet" not in sys.modules:
        return None
    if not (library := patched("threading")):
        if not (library := patched("socket")):
            return None
        spawned = sys.modules["greenlet"].getcurrent().parent is not None
        if not spawned and threading.current_thread() is not threading.main_thread():
            return None
    if not hasattr(_mailboxes, "mailbox"):
        _mailboxes.mailbox = Mailbox(library)
    found: Mailbox = _mailboxes.mailbox
    return found


_logger = logging.getLogger("narad")


def log(level: int, message: str, *args: object, error: BaseException | None = None) -> None:
    """Logs in a greenlet if the caller is one: the locks and sockets of its log handlers belong to its thread."""
    if box := caller.get():
        box.post(lambda: box.spawn(_logger.log, level, message, *args, exc_info=error))
    else:
        _logger.log(level, message, *args, exc_info=error, stacklevel=2)
