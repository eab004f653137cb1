"""The background thread that all blocking clients of a process share.

Its event loop runs their workers, and those of their calls that cannot run on the caller's own
thread (*inline*). Where no thread may run or stay behind, as in late exit functions, each call runs
on a temporary event loop instead.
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

#: How often a waiting caller wakes up to check that the thread still runs.
_WAKE_S = 0.5
#: How long the exit waits for the thread, which may be stuck in a log handler.
_END_S = 5.0


class _PollSelector(selectors.BaseSelector):
    """A selector on the native `select.poll`, which gevent and eventlet leave alone.

    Unlike epoll, it shares no state with forked children.
    """

    def __init__(self) -> None:
        self._poll = green.native_poll()
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        """Begins to watch a file descriptor, which asyncio always passes as a number."""
        poll_events = 0
        if events & selectors.EVENT_READ:
            poll_events |= POLLIN
        if events & selectors.EVENT_WRITE:
            poll_events |= POLLOUT
        self._poll.register(fileobj, poll_events)

        key = selectors.SelectorKey(fileobj, fileobj, events, data)
        self._keys[fileobj] = key
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        """Stops watching a file descriptor, and returns its key."""
        self._poll.unregister(fileobj)
        return self._keys.pop(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Waits up to `timeout` seconds, and returns the ready keys with their events."""
        timeout_ms = None if timeout is None else max(timeout, 0) * 1000

        ready = []
        for fileno, poll_events in self._poll.poll(timeout_ms):
            # An error or a hang-up wakes both the reader and the writer.
            events = 0
            if poll_events & ~POLLOUT:
                events |= selectors.EVENT_READ
            if poll_events & ~POLLIN:
                events |= selectors.EVENT_WRITE

            key = self._keys[fileno]
            ready.append((key, events & key.events))
        return ready

    def get_map(self) -> dict[Any, selectors.SelectorKey]:
        """Returns the key of each registered file descriptor."""
        return self._keys


def _new_loop() -> asyncio.AbstractEventLoop:
    """Creates an event loop on `_PollSelector`, or the default selector if there is no `poll`."""
    selector = _PollSelector() if green.native_poll else None
    return asyncio.SelectorEventLoop(selector)


def _close_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Cancels the tasks of a stopped event loop, which also ends its connections, and closes it."""
    tasks = asyncio.all_tasks(loop)
    if tasks:
        for task in tasks:
            task.cancel()
        loop.run_until_complete(asyncio.wait(tasks))
    loop.close()


def _cancel_all(tasks: list[asyncio.Task[T]]) -> None:
    """Cancels the task of `BackgroundLoop.run`. The list is empty if that was never created."""
    for task in tasks:
        task.cancel()


class BackgroundLoop:
    """An event loop that runs on a native thread of its own."""

    def __init__(self) -> None:
        self.loop = _new_loop()
        self._thread_id: int | None = None
        #: Gets an item when the thread has ended.
        self._ended = green.NativeQueue()

    def check_caller(self) -> None:
        """Raises on the background thread, where a blocking call would wait for itself."""
        if self._thread_id == green.native_thread_id():
            raise RuntimeError("a BlockingClient cannot be called on its own thread, as by a log handler of narad")

    def run(self, work: Coroutine[Any, Any, T], stall_s: float = math.inf, wake_s: float = _WAKE_S) -> T:
        """Runs a coroutine on the event loop, blocks until it ends, and returns its result.

        It raises if the event loop stalls for `stall_s`. The caller wakes every `wake_s`, which
        also lets it handle signals that other threads have caught.
        """
        # `run_coroutine_threadsafe` is not used, since its chained futures show in the time of
        # every call. This list gets the task once the event loop has created it.
        tasks: list[asyncio.Task[T]] = []

        mailbox = green.mailbox()
        if mailbox:  # the caller is a greenlet, which only its own thread may wake
            ended = mailbox.queue()
            on_done = mailbox.expect(ended.put)
        else:
            ended = green.NativeQueue()
            on_done = ended.put

        def begin() -> None:
            """Creates the task, on the event loop's thread."""
            if mailbox:
                green.caller.set(mailbox)  # the task then logs on the caller's thread
            tasks.append(self.loop.create_task(work))
            tasks[0].add_done_callback(on_done)

        try:
            self.loop.call_soon_threadsafe(begin)
            self._wait(ended, tasks, stall_s, wake_s)
        except BaseException:  # Ctrl-C, a greenlet's timeout, or a stall
            # The cancel comes one iteration later, when the task has begun. Only then does the task
            # clean up after a call that was begun inline.
            self.loop.call_soon_threadsafe(self.loop.call_soon, _cancel_all, tasks)
            raise

        if tasks[0].cancelled():
            raise CancelledError
        return tasks[0].result()

    def _wait(self, ended: Any, tasks: list[asyncio.Task[T]], stall_s: float, wake_s: float) -> None:
        """Blocks until the task of `run` has ended. Raises if the event loop stalls for `stall_s`.

        `tasks` holds the task once it exists, and the queue `ended` gets it when it is done. With a
        finite `stall_s`, it pings the event loop every `wake_s`. It counts the unanswered pings and
        reads no clock, so a process that was stopped as a whole does not count as stalled.
        """
        unanswered_pings: list[None] = []
        while True:
            try:
                ended.get(timeout=wake_s)
                return
            except Empty:
                # If the caller is a greenlet, another one fills `ended`, and may have been killed.
                if tasks and tasks[0].done():
                    return

            if len(unanswered_pings) * wake_s > stall_s:
                message = f"the client's thread has stood still for {stall_s:g} s"
                raise NaradError("timeout", message, "does a handler of the log narad wait for this caller?")

            if stall_s < math.inf:
                unanswered_pings.append(None)
                self.loop.call_soon_threadsafe(unanswered_pings.clear)

    def start(self) -> None:
        """Starts the thread, and arranges for `end` to learn when it has ended."""
        # The thread's argument is freed only after its last frame, which would keep every module
        # alive. So a weak reference to the argument signals the true end.
        token: set[None] = set()
        self._token = weakref.ref(token, self._ended.put)
        green.start_native_thread(self._serve, (token,))

    def _serve(self, _token: object) -> None:
        """Runs the event loop until `end` stops it. This is the thread's main function."""
        self._thread_id = green.native_thread_id()
        self.loop.run_forever()
        _close_loop(self.loop)

    def end(self) -> None:
        """Stops the event loop, and waits a limited time for the thread to end."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        with contextlib.suppress(Empty):
            self._ended.get(timeout=_END_S)


#: The running thread, if any. It is in a dict for the atomic `setdefault`, since a lock could be
#: held by a thread that a fork leaves behind.
_started: dict[str, BackgroundLoop] = {}
_is_exiting = False
#: The calls under way, on any thread. Each is added before it asks for the thread, so the exit
#: misses none.
open_calls: set[object] = set()


def ensure_background() -> BackgroundLoop:
    """Returns this process's background thread, and starts it if there is none."""
    running = running_background()
    if running:
        return running
    _refuse_if_finalizing()

    new = BackgroundLoop()
    try:
        new.start()
    except RuntimeError:
        new.loop.close()
        raise

    # Another caller may have started a thread meanwhile. The first one wins.
    winner = _started.setdefault("thread", new)
    if winner is not new:
        new.end()
    return winner


def running_background() -> BackgroundLoop | None:
    """Returns the background thread if this process has started one, or else None.

    It is also None once the interpreter is being taken down, when no other thread runs.
    """
    fork.notice()  # in a forked child, this forgets the parent's thread
    if sys.is_finalizing():
        return None
    return _started.get("thread")


def usable_background() -> BackgroundLoop | None:
    """Returns the background thread for a new call, started if need be, or None to do without.

    It is None once the exit has begun, in a process that will fork without Python's hooks, and if
    no thread can be started. It raises once the interpreter is being taken down.
    """
    if not _is_exiting:
        running = running_background()
        if running:
            return running

    _refuse_if_finalizing()
    if _is_exiting or fork.comes_without_hooks():
        return None

    try:
        return ensure_background()
    except RuntimeError:  # no thread can be started, as in an exit function of Python 3.12.0
        return None


def _refuse_if_finalizing() -> None:
    """Raises if the interpreter is being taken down, when no call can be made any more."""
    if sys.is_finalizing():
        raise RuntimeError("the interpreter is being taken down; make last calls in a function of atexit")


def call_in_background(callback: Callable[..., object], *args: object) -> None:
    """Has the background thread call `callback` soon. Does nothing if there is no such thread."""
    running = running_background()
    if running:
        running.loop.call_soon_threadsafe(callback, *args)


def run_without_thread(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on a temporary event loop, on the caller's thread.

    Unlike `asyncio.run`, it leaves the caller's event loop and signal handlers alone.
    """
    loop = _new_loop()
    callers_loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)  # asyncio refuses to run one event loop inside another
    try:
        return loop.run_until_complete(work)
    finally:
        _close_loop(loop)
        asyncio._set_running_loop(callers_loop)


@fork.in_child
def _forget_thread() -> None:
    """Forgets the parent's thread and calls in a forked child, which has neither."""
    open_calls.clear()
    fork.inherited.append(_started.pop("thread", None))


@atexit.register
def _end_at_exit() -> None:
    """Ends the thread at the interpreter's exit, unless a call is under way.

    A thread that lives on keeps the program's objects from being freed, and so its files from being
    flushed.
    """
    global _is_exiting
    _is_exiting = True  # set before `open_calls` is read, so that no later call takes the thread

    # With open calls the thread stays, since a later exit function may wait for one of them.
    if running_background() and not open_calls:
        _started.pop("thread").end()
