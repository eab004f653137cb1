"""The thread whose event loop runs the calls of all blocking clients of a process."""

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

from . import _fork, _green
from ._client import Client

T = TypeVar("T")

#: The flags of poll(2), which `select` lacks on Windows.
_POLLIN, _POLLOUT = 1, 4


class _Poll(selectors.BaseSelector):
    """A selector that gevent and eventlet leave alone. Unlike epoll, it shares no state with forked children."""

    def __init__(self) -> None:
        self._poll = _green.native_poll()
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        reading, writing = events & selectors.EVENT_READ, events & selectors.EVENT_WRITE
        self._poll.register(fileobj, (_POLLIN if reading else 0) | (_POLLOUT if writing else 0))
        key = self._keys[fileobj] = selectors.SelectorKey(fileobj, fileobj, events, data)  # asyncio passes numbers
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        self._poll.unregister(fileobj)
        return self._keys.pop(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for number, found in self._poll.poll(None if timeout is None else max(timeout, 0) * 1000):
            # An error or a hang-up wakes both the reader and the writer.
            events = (selectors.EVENT_READ if found & ~_POLLOUT else 0) | (
                selectors.EVENT_WRITE if found & ~_POLLIN else 0
            )
            key = self._keys[number]
            ready.append((key, events & key.events))
        return ready

    def get_map(self) -> dict[Any, selectors.SelectorKey]:
        return self._keys


class _Loop(asyncio.SelectorEventLoop):
    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """On a native thread. asyncio's executor may be made of greenlets, and ends with the main thread."""
        lookup = _green.native_getaddrinfo if _green.patched("socket") else socket.getaddrinfo
        answer = self.create_future()

        def run() -> None:
            try:
                resolve(answer, lookup(host, port, **options))
            except Exception as error:
                resolve(answer, error)

        _green.start_native_thread(run, ())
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
        #: Kept until closed, so that no other thread frees their connections.
        self.clients: set[Client] = set()
        self.loop = _Loop(_Poll() if _green.native_poll else None)
        self._thread_id: int | None = None
        self._ended = _green.NativeQueue()

    def run(self, start: Callable[[], Coroutine[Any, Any, T]], wake_s: float | None = None) -> T:
        """Waits for a coroutine. With `wake_s` the caller wakes that often, for signals that other threads caught."""
        if self._thread_id == _green.native_thread_id():
            raise RuntimeError("a BlockingClient cannot be called on its own thread, as by a log handler of narad")
        if self.loop.is_closed():
            raise RuntimeError("the client is closed, because the interpreter is exiting")
        # Not `run_coroutine_threadsafe`: its chained futures show in the time of every call.
        work = start()
        tasks: list[asyncio.Task[T]] = []
        mailbox = _green.mailbox()
        ended = mailbox.queue() if mailbox else _green.NativeQueue()
        end = mailbox.expect(ended.put) if mailbox else ended.put

        def begin() -> None:
            if mailbox:
                _green.caller.set(mailbox)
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
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self.loop.call_soon_threadsafe(lambda: tasks and tasks[0].cancel())
            raise
        if task.cancelled():
            raise CancelledError
        return task.result()

    def serve(self) -> None:
        self._thread_id = _green.native_thread_id()
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self._clean_up())
        finally:
            self._ended.put(None)

    async def _clean_up(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        while self.clients:
            self.clients.pop().close()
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
    _fork.notice()
    if found := _started.get("thread"):
        return found
    new = Background()
    try:
        _green.start_native_thread(new.serve, ())
    except RuntimeError:
        new.loop.close()
        raise
    if (found := _started.setdefault("thread", new)) is not new:
        new.end()
    return found


@_fork.in_child
def _forget() -> None:
    _fork.inherited.append(_started.pop("thread", None))


@atexit.register
def _end() -> None:
    _fork.notice()
    if found := _started.get("thread"):
        found.end()
