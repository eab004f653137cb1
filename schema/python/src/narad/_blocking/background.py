"""The thread whose event loop runs the workers of a process's blocking clients, and their calls that are not alone."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import selectors
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from queue import Empty
from typing import Any, TypeVar

from .._process import fork, green
from .._process.green import POLLIN, POLLOUT

T = TypeVar("T")


class _Poll(selectors.BaseSelector):
    """A selector that gevent and eventlet leave alone. Unlike epoll, it shares no state with forked children."""

    def __init__(self) -> None:
        self._poll = green.native_poll()
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        reading, writing = events & selectors.EVENT_READ, events & selectors.EVENT_WRITE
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


class _Loop(asyncio.SelectorEventLoop):
    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """On a native thread. asyncio's executor may be made of greenlets, and ends with the main thread."""
        lookup = green.native_getaddrinfo if green.patched("socket") else socket.getaddrinfo
        answer = self.create_future()

        def run() -> None:
            try:
                resolve(answer, lookup(host, port, **options))
            except Exception as error:
                resolve(answer, error)

        green.start_native_thread(run, ())
        if isinstance(found := await answer, Exception):
            raise found
        return found


def resolve(future: asyncio.Future[T], result: T) -> None:
    """Sets a result from another thread, unless the future is cancelled or its event loop is closed."""

    def set_result() -> None:
        if not future.done():
            future.set_result(result)

    with contextlib.suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(set_result)


class Background:
    def __init__(self) -> None:
        #: Closes each open client at the interpreter's exit.
        self.closers: set[Callable[[], None]] = set()
        self.loop = _Loop(_Poll() if green.native_poll else None)
        self._thread_id: int | None = None
        self._ended = green.NativeQueue()

    def check_caller(self) -> None:
        if self._thread_id == green.native_thread_id():
            raise RuntimeError("a BlockingClient cannot be called on its own thread, as by a log handler of narad")
        if self.loop.is_closed():
            raise RuntimeError("the client is closed, because the interpreter is exiting")

    def post(self, callback: Callable[..., object], *args: object) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self.loop.call_soon_threadsafe(callback, *args)

    def run(self, work: Coroutine[Any, Any, T], wake_s: float | None = None) -> T:
        """Waits for a coroutine. With `wake_s` the caller wakes that often, for signals that other threads caught."""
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

        task: asyncio.Task[T] | None = None
        try:
            self.loop.call_soon_threadsafe(begin)
            while task is None:
                try:
                    task = ended.get(timeout=wake_s)
                except Empty:
                    pass
        except BaseException:  # Ctrl-C, or a greenlet's timeout
            # A turn later the task has begun, and so cleans up after a call that a borrower has left to it.
            self.post(self.loop.call_soon, lambda: tasks and tasks[0].cancel())
            raise
        if task.cancelled():
            raise CancelledError
        return task.result()

    def serve(self) -> None:
        self._thread_id = green.native_thread_id()
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self._clean_up())
        finally:
            self._ended.put(None)

    async def _clean_up(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        while self.closers:
            self.closers.pop()()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.loop.shutdown_asyncgens()

    def end(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._ended.get()
        self.loop.close()


# A dict for its atomic `setdefault`. A lock could be held by a thread that a fork leaves behind.
_started: dict[str, Background] = {}


def background() -> Background:
    """This process's thread, which the first call starts."""
    fork.notice()
    if found := _started.get("thread"):
        return found
    new = Background()
    try:
        green.start_native_thread(new.serve, ())
    except RuntimeError:
        new.loop.close()
        raise
    if (found := _started.setdefault("thread", new)) is not new:
        new.end()
    return found


@fork.in_child
def _forget() -> None:
    fork.inherited.append(_started.pop("thread", None))


@atexit.register
def _end() -> None:
    fork.notice()
    if found := _started.get("thread"):
        found.end()
