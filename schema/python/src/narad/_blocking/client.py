"""The client for plain code: the calls of `Client` on the caller's thread, or on one that a process shares."""

from __future__ import annotations

import asyncio
import atexit
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import timedelta
from types import CoroutineType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from .._client.calls import LAST_OFFSET, Calls
from .._credentials import Credentials
from .._numbers import Millis, Seconds, count
from .._process.signals import working
from .._records import Delivery, Replayed
from .._worker.time_limit import TimeLimit
from .._worker.topics import Topics
from .._worker.worker import Worker
from .background import background
from .handler_threads import HandlerThreads
from .lender import Lender, OnLoop, Start

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")
T = TypeVar("T")

#: How often a worker looks at its `threading.Event`, which asyncio cannot wait for.
_STOP_CHECK_S = 0.05


class _Work:
    """One call of `BlockingClient.work`."""

    def __init__(self, lender: Lender, threads: HandlerThreads, stop: threading.Event | None) -> None:
        self.begin = lender.begin
        self._threads = threads
        self._stop = stop
        self._pid = os.getpid()
        self._running = False
        #: Set by a signal or by the interpreter's exit. Not an event: a signal handler must take no lock.
        self.asked_to_stop = False

    def ask_to_stop(self) -> None:
        self.asked_to_stop = True

    async def handle(self, delivery: Delivery) -> None:
        try:
            await self._threads.call(delivery)
        finally:
            self._look()

    async def run(self, worker: Worker) -> BaseException | None:
        self._running = True
        self._stopping = asyncio.Event()
        task = asyncio.create_task(worker.run(self._stopping))
        try:
            while not task.done():
                self._look()
                await asyncio.wait([task], timeout=_STOP_CHECK_S)
            return task.result()
        finally:
            task.cancel()
            await asyncio.wait([task])
            self._threads.close()
            self._running = False

    def is_stopped(self) -> bool:
        return self.asked_to_stop or (self._stop is not None and self._stop.is_set())

    def _look(self) -> None:
        if self.is_stopped():
            self._stopping.set()

    def finish(self) -> None:
        """At the interpreter's exit, which would cut running handlers off."""
        self.ask_to_stop()
        while self._pid == os.getpid() and (self._running or self._threads.are_busy()):
            threading.Event().wait(_STOP_CHECK_S)  # a sleep that lets the handlers run if they are greenlets


def _evaluated(value: Any) -> Any:
    """A caller's generator runs on the caller's thread: it may block, or use the client."""
    is_whole = isinstance(value, (str, bytes, bytearray, memoryview, list, int))
    return list(value) if not is_whole and isinstance(value, Iterable) else value


def _blocking(
    method: Callable[Concatenate[Calls, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingClient, P], T]:
    @functools.wraps(method)
    def call(self: BlockingClient, /, *args: Any, **named: Any) -> T:
        given = list(map(_evaluated, args))
        named = {name: _evaluated(value) for name, value in named.items()}
        return self._call(lambda client: method(client, *given, **named))

    return call


async def _close(client: Calls) -> None:
    client.close()


class BlockingClient:
    """`Client` without `await`. Threads can share it; their small batches then share calls."""

    def __init__(
        self,
        servers: Sequence[str] | None = None,
        call_s: Seconds = 10.0,
        give_up_s: Seconds = 60.0,
        *,
        credentials: Credentials | None = None,
        dedup_ids: bool = False,
        name: str | None = None,
        context: str | None = None,
    ) -> None:
        self._lender = Lender(
            Calls(servers, call_s, give_up_s, credentials=credentials, dedup_ids=dedup_ids, name=name, context=context)
        )

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def name(self) -> str:
        """Its name among a topic's consumers."""
        return self._lender.client.name

    def close(self) -> None:
        """Ends the connection. Calls that still run fail."""
        if not (thread := background()).loop.is_closed():
            thread.check_caller()
            thread.run(self._lender.run(_close))
            thread.closers.discard(self._lender.close_at_exit)

    produce = _blocking(Calls.produce)
    consume = _blocking(Calls.consume)
    ack = _blocking(Calls.ack)
    nack = _blocking(Calls.nack)
    postpone = _blocking(Calls.postpone)
    reject = _blocking(Calls.reject)
    cancel = _blocking(Calls.cancel)
    extend = _blocking(Calls.extend)
    create_topic = _blocking(Calls.create_topic)
    alter_topic = _blocking(Calls.alter_topic)
    describe_topic = _blocking(Calls.describe_topic)
    delete_topic = _blocking(Calls.delete_topic)
    purge_topic = _blocking(Calls.purge_topic)
    pause_topic = _blocking(Calls.pause_topic)
    resume_topic = _blocking(Calls.resume_topic)
    consumers = _blocking(Calls.consumers)
    jobs = _blocking(Calls.jobs)
    settle_job = _blocking(Calls.settle_job)
    redrive_job = _blocking(Calls.redrive_job)
    members = _blocking(Calls.members)
    move_to = _blocking(Calls.move_to)
    moves = _blocking(Calls.moves)
    info = _blocking(Calls.info)
    _page = _blocking(Calls._page)

    def replay(
        self, topic: str, partition: int, start: int = 0, end: int = LAST_OFFSET, from_time_ms: int = 0
    ) -> Iterator[Replayed]:
        """As `Client.replay`."""
        start, end = count("start", start, most=LAST_OFFSET), count("end", end, most=LAST_OFFSET)
        while start < end:
            page, start = self._page(topic, partition, start, end, from_time_ms)
            from_time_ms = 0
            yield from page

    def work(
        self,
        topic: Topics,
        handler: Callable[[Delivery], object],
        *,
        concurrency: int = 1,
        visibility_ms: Millis = 30_000,
        retry_delay_ms: Millis | None = None,
        time_limit: timedelta | None = None,
        stop: threading.Event | None = None,
    ) -> None:
        """As `Client.work`. The handlers run on `concurrency` threads of their own.

        A thread cannot be stopped: after `time_limit` its record is retried, but it keeps its slot until it ends.
        If such threads keep all slots for ten limits, or a minute at most, this raises `NaradError`.
        """
        if stop is not None and not hasattr(stop, "is_set"):
            raise TypeError(f"stop must be a threading.Event, not {type(stop).__name__}")
        threads = HandlerThreads(handler)
        work = _Work(self._lender, threads, stop)
        limit = None if time_limit is None else TimeLimit(time_limit, can_cancel=False)
        thread = background()
        thread.check_caller()
        client = cast(Calls, OnLoop(self._lender))
        worker = Worker.checked(client, topic, work.handle, concurrency, visibility_ms, retry_delay_ms, limit)
        worker.borrower = work if threads.are_native() else None
        thread.closers.add(self._lender.close_at_exit)
        with working(work.ask_to_stop if stop is None else None):
            atexit.register(work.finish)
            try:
                ending = thread.run(work.run(worker), _STOP_CHECK_S)
            finally:
                if work.asked_to_stop or not threads.are_busy():  # a second signal waits for no handler
                    atexit.unregister(work.finish)
        if ending is not None:
            raise ending

    def _call(self, start: Start[T]) -> T:
        thread = background()
        thread.check_caller()
        begun = self._lender.begin(start)
        if not isinstance(begun, CoroutineType):
            return cast(T, begun)
        thread.closers.add(self._lender.close_at_exit)
        return cast(T, thread.run(begun))
