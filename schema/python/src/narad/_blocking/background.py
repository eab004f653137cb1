"""The thread whose event loop runs the workers of a process's blocking clients, and their calls that are not alone.

Where no thread may run or stay behind, as in late exit functions, each call runs on an event loop
of its own instead.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import math
import selectors
import sys
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from queue import Empty
from typing import Any, TypeVar

from .._errors import NaradError
from .._process import fork, green
from .._process.green import POLLIN, POLLOUT

T = TypeVar("T")

#: How often a waiting caller looks whether the thread still runs.
_LOOK_S = 0.5
#: How long the exit waits for the thread, which may stand still in a log handler.
_END_S = 5.0


class _Poll(selectors.BaseSelector):
    """A selector that gevent and eventlet leave alone. Unlike epoll, it shares no state with forked children."""

    def __init__(self) -> None:
        self._poll = green.native_poll()
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        reading = events & selectors.EVENT_READ
        writing = events & selectors.EVENT_WRITE
        self._poll.register(fileobj, (POLLIN if reading else 0) | (POLLOUT if writing else 0))
        key = self._keys[fileobj] = selectors.SelectorKey(fileobj, fileobj, events, data)  # asyncio passes numbers
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        self._poll.unregister(fileobj)
        return self._keys.pop(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for number, found in self._poll.poll(None if timeout is None else max(timeout, 0) * 1000):
            # An error or a hang-up wakes both the reader and the writer.
            events = (selectors.EVENT_READ if found & ~POLLOUT else 0) | (
                selectors.EVENT_WRITE if found & ~POLLIN else 0
            )
            key = self._keys[number]
            ready.append((key, events & key.events))
        return ready

    def get_map(self) -> dict[Any, selectors.SelectorKey]:
        return self._keys


def _new_loop() -> asyncio.AbstractEventLoop:
    return asyncio.SelectorEventLoop(_Poll() if green.native_poll else None)


def _close(loop: asyncio.AbstractEventLoop) -> None:
    """The end of its tasks also ends its connections."""
    if tasks := asyncio.all_tasks(loop):
        for task in tasks:
            task.cancel()
        loop.run_until_complete(asyncio.wait(tasks))
    loop.close()


class BackgroundLoop:
    def __init__(self) -> None:
        self.loop = _new_loop()
        self._thread_id: int | None = None
        self._ended = green.NativeQueue()

    def check_caller(self) -> None:
        if self._thread_id == green.native_thread_id():
            raise RuntimeError("a BlockingClient cannot be called on its own thread, as by a log handler of narad")

    def run(self, work: Coroutine[Any, Any, T], stall_s: float = math.inf, wake_s: float = _LOOK_S) -> T:
        """Waits for a coroutine, unless the event loop stands still for `stall_s`.

        The caller wakes every `wake_s`, also for signals that other threads caught.
        """
        # Not `run_coroutine_threadsafe`: its chained futures show in the time of every call.
        tasks: list[asyncio.Task[T]] = []
        mailbox = green.mailbox()
        ended = mailbox.queue() if mailbox else green.NativeQueue()
        end = mailbox.expect(ended.put) if mailbox else ended.put

        def begin() -> None:
            if mailbox:
                green.caller.set(mailbox)
            tasks.append(self.loop.create_task(work))
            tasks[0].add_done_callback(end)

        try:
            self.loop.call_soon_threadsafe(begin)
            self._wait(ended, tasks, stall_s, wake_s)
        except BaseException:  # Ctrl-C, or a greenlet's timeout
            # A turn later the task has begun, and so cleans up after a call that a borrower has left to it.
            self.loop.call_soon_threadsafe(self.loop.call_soon, lambda: tasks and tasks[0].cancel())
            raise

        if tasks[0].cancelled():
            raise CancelledError
        return tasks[0].result()

    def _wait(self, ended: Any, tasks: list[asyncio.Task[T]], stall_s: float, wake_s: float) -> None:
        # It counts its own waits and reads no clock, so a process that was stopped as a whole is no
        # stall.
        unanswered: list[None] = []
        while True:
            try:
                ended.get(timeout=wake_s)
                return
            except Empty:
                if tasks and tasks[0].done():  # the greenlet that carries results may have been killed
                    return

            if len(unanswered) * wake_s > stall_s:
                message = f"the client's thread has stood still for {stall_s:g} s"
                raise NaradError("timeout", message, "does a handler of the log narad wait for this caller?")
            if stall_s < math.inf:
                unanswered.append(None)
                self.loop.call_soon_threadsafe(unanswered.clear)

    def start(self) -> None:
        # The thread's argument is freed after its last frame, which would keep every module alive.
        token: set[None] = set()
        self._token = weakref.ref(token, self._ended.put)
        green.start_native_thread(self._serve, (token,))

    def _serve(self, _token: object) -> None:
        self._thread_id = green.native_thread_id()
        self.loop.run_forever()
        _close(self.loop)

    def end(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        with contextlib.suppress(Empty):
            self._ended.get(timeout=_END_S)


# A dict for its atomic `setdefault`. A lock could be held by a thread that a fork leaves behind.
_started: dict[str, BackgroundLoop] = {}
_is_exiting = False
#: The calls under way, on any thread. Each enters before it asks for the thread, so the exit misses
#: none.
calls: set[object] = set()


def background() -> BackgroundLoop:
    """This process's thread, which the first call starts."""
    if found := running():
        return found
    _refuse_if_finalizing()

    new = BackgroundLoop()
    try:
        new.start()
    except RuntimeError:
        new.loop.close()
        raise

    if (found := _started.setdefault("thread", new)) is not new:
        new.end()
    return found


def running() -> BackgroundLoop | None:
    """The thread, if it was started. Once the interpreter is being taken down, no other thread runs."""
    fork.notice()
    return None if sys.is_finalizing() else _started.get("thread")


def usable() -> BackgroundLoop | None:
    """As `background`, or None where a call has to do without it."""
    if not _is_exiting and (found := running()):
        return found
    _refuse_if_finalizing()
    if _is_exiting or fork.comes_without_hooks():
        return None

    try:
        return background()
    except RuntimeError:  # as in an exit function of Python 3.12.0
        return None


def _refuse_if_finalizing() -> None:
    if sys.is_finalizing():
        raise RuntimeError("the interpreter is being taken down; make last calls in a function of atexit")


def post(callback: Callable[..., object], *args: object) -> None:
    """Has the thread call this, if there is one."""
    if found := running():
        found.loop.call_soon_threadsafe(callback, *args)


def run_without_thread(work: Coroutine[Any, Any, T]) -> T:
    """As `asyncio.run`, but it leaves the caller's event loop and signal handlers alone."""
    loop = _new_loop()
    callers_loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        return loop.run_until_complete(work)
    finally:
        _close(loop)
        asyncio._set_running_loop(callers_loop)


@fork.in_child
def _forget() -> None:
    calls.clear()
    fork.inherited.append(_started.pop("thread", None))


@atexit.register
def _end() -> None:
    """A thread that lives on keeps the program's objects from being freed, and so its files from being flushed."""
    global _is_exiting
    _is_exiting = True

    # A later exit function may wait for another thread's call.
    if running() and not calls:
        _started.pop("thread").end()
