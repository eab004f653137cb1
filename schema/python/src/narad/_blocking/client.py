"""The blocking client.

It runs the calls of `Client` *inline*, on the caller's own thread, or else on the process's
background thread.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import timedelta
from types import CoroutineType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from .._client.calls import Calls
from .._client.replay import LAST_OFFSET, ReplayCursor
from .._connection.waiting import spawn, with_timeout
from .._credentials import Credentials
from .._errors import NaradError
from .._numbers import Millis, Seconds, seconds
from .._process.green import native_thread_id
from .._process.signals import handle_stop_signals
from .._records import Delivery, Record, Replayed, read_deliveries
from .._worker.options import Options
from .._worker.topics import Topics
from .._worker.window import AHEAD_MAX
from .._worker.worker import Worker
from .background import (
    call_in_background,
    ensure_background,
    open_calls,
    run_without_thread,
    running_background,
    usable_background,
)
from .executor import CallExecutor, ClientOnLoop, Start, is_expected_error
from .handler_threads import HandlerThreads

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")
T = TypeVar("T")

#: How often a worker checks its `threading.Event`, which asyncio cannot wait for.
_STOP_CHECK_S = 0.05
#: How long an interrupted consume waits for its records to be given back. It is enough for a
#: healthy node.
_GIVE_BACK_S = 1.0


class _WorkerRun:
    """The state of one call of `BlockingClient.work`, shared by its caller and the event loop."""

    def __init__(self, executor: CallExecutor, threads: HandlerThreads, stop: threading.Event | None) -> None:
        self._executor = executor
        self._threads = threads
        self._stop = stop
        self._pid = os.getpid()
        self._is_running = False
        self._is_signalled = False
        #: Set by a signal or by the interpreter's exit. It is no event, since a signal handler must
        #: take no lock.
        self.asked_to_stop = False

    def on_signal(self) -> None:
        """Asks the worker to stop. It runs in a signal handler."""
        self._is_signalled = True
        self.asked_to_stop = True

    async def run(self, options: Options) -> BaseException | None:
        """Runs the worker on the event loop, and returns what `Worker.run` returns."""
        client = cast(Calls, ClientOnLoop(self._executor))
        # Handlers in greenlets cannot poll inline, since that would block their thread.
        begin_inline = self._executor.begin if self._threads.are_native() else None
        worker = Worker(client, options, self._threads, self.is_stopped, begin_inline)

        self._is_running = True
        stopping = asyncio.Event()
        task = spawn(worker.run(stopping, lambda: self._is_signalled))
        try:
            # The stop is checked periodically, since asyncio cannot wait for a `threading.Event`.
            while not task.done():
                if self.is_stopped():
                    stopping.set()
                await asyncio.wait([task], timeout=_STOP_CHECK_S)
            return task.result()
        finally:
            task.cancel()
            await asyncio.wait([task])
            self._threads.close()
            self._is_running = False

    def is_stopped(self) -> bool:
        """Returns whether a signal, the exit or the caller's event has asked for a stop."""
        return self.asked_to_stop or (self._stop is not None and self._stop.is_set())

    def stop_at_exit(self) -> None:
        """Stops the worker and waits for its handlers, which the exit would cut off.

        A forked child inherits this exit function but no handlers, so it does not wait.
        """
        self.asked_to_stop = True
        while self._pid == os.getpid() and (self._is_running or self._threads.are_busy()):
            # This way to sleep lets the handlers run if they are greenlets.
            threading.Event().wait(_STOP_CHECK_S)


def _materialize(value: Any) -> Any:
    """Turns an iterable argument into a list, unless it is one value: text, bytes or a `Record`.

    A caller's generator has to run on the caller's thread, since it may block or use the client.
    """
    if isinstance(value, (str, bytes, bytearray, memoryview, list, int, Record)):
        return value
    if isinstance(value, Iterable):
        return list(value)
    return value


def _blocking(
    method: Callable[Concatenate[Calls, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingClient, P], T]:
    """Wraps an async method of `Calls` as a blocking method of `BlockingClient`."""

    @functools.wraps(method)
    def call(self: BlockingClient, /, *args: Any, **named: Any) -> T:
        given = list(map(_materialize, args))
        named = {name: _materialize(value) for name, value in named.items()}
        return self._call(lambda client: method(client, *given, **named))

    return call


async def _close(client: Calls) -> None:
    """Closes the client. It is a coroutine so that `CallExecutor.run` can run it."""
    client.close()


def _close_later(executor: CallExecutor) -> None:
    """Has the background thread close the client.

    The garbage collector calls this, on any thread and at any moment.
    """
    call_in_background(lambda: spawn(executor.run(_close)))


async def _call_on_new_connections(client: Calls, start: Start[T]) -> T:
    """Runs a call on a copy of the client, whose connections end with the call.

    It is for a temporary event loop, which cannot use the connections of another.
    """
    temporary = client._with_new_connections()
    # `loop_access` makes background work wait for inline calls. The copy has none, so it gets a
    # context manager that does nothing.
    temporary._channel.loop_access = contextlib.AsyncExitStack
    try:
        return await start(temporary)
    finally:
        temporary.close()


async def _give_back(executor: CallExecutor, topic: str, leased: list[Delivery], caller_thread_id: int) -> None:
    """Cleans up after an interrupted `consume`, and gives back the records that it has leased."""
    # After one turn of the event loop the consume's task is cancelled, so `leased` grows no more.
    await asyncio.sleep(0)
    executor.discard_client_of(caller_thread_id)  # replaces it if the caller has never released it
    if not leased:
        return

    # If the nack fails, the leases run out by themselves.
    with contextlib.suppress(NaradError, RuntimeError, asyncio.TimeoutError):
        nack = executor.run(lambda client: client.nack(topic, leased, unread=True))
        await with_timeout(_GIVE_BACK_S, nack)


class BlockingClient:
    """`Client` without `await`. Threads can share it; their small batches then share calls.

    Its connections end when it is closed, or nothing refers to it any more.
    """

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
        client = Calls(
            servers, call_s, give_up_s, credentials=credentials, dedup_ids=dedup_ids, name=name, context=context
        )
        self._executor = CallExecutor(client)
        #: How long a caller waits for a background thread that stands still.
        self._stall_s = seconds("call_s", call_s) + seconds("give_up_s", give_up_s)

        # The finalizer does not run at the exit, since exit functions may use the client.
        finalizer = weakref.finalize(self, _close_later, self._executor)
        finalizer.atexit = False  # type: ignore[misc]

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def name(self) -> str:
        """Its name among a topic's consumers."""
        return self._executor.client.name

    def close(self) -> None:
        """Ends the connection. Calls that still run fail."""
        thread = running_background()
        if thread:
            thread.check_caller()
            thread.run(self._executor.run(_close), self._stall_s)
        else:
            self._executor.client.close()

    def consume(
        self,
        topic: str,
        max_records: int = 100,
        max_bytes: int = 1 << 20,
        wait_ms: Millis = 0,
        visibility_ms: Millis = 0,
    ) -> list[Delivery]:
        """As `Client.consume`. A signal's exception or a greenlet's timeout gives the records back uncounted."""
        leased: list[Delivery] = []

        def read(answer: Any) -> list[Delivery]:
            leased.extend(read_deliveries(answer))
            return leased

        try:
            return self._call(
                lambda client: client._consume(read, topic, max_records, max_bytes, wait_ms, visibility_ms)
            )
        except BaseException as error:
            if not is_expected_error(error):
                self._clean_up_consume(topic, leased)
            raise

    def _clean_up_consume(self, topic: str, leased: list[Delivery]) -> None:
        """Has the background thread give back the records of an interrupted `consume`."""
        thread = running_background()
        if thread:
            with contextlib.suppress(NaradError):  # the thread is stalled
                thread.run(_give_back(self._executor, topic, leased, native_thread_id()), stall_s=_GIVE_BACK_S)

    produce = _blocking(Calls.produce)
    ack = _blocking(Calls.ack)
    nack = _blocking(Calls.nack)
    postpone = _blocking(Calls.postpone)
    reject = _blocking(Calls.reject)
    cancel = _blocking(Calls.cancel)
    extend = _blocking(Calls.extend)
    create_topic = _blocking(Calls.create_topic)
    create_child = _blocking(Calls.create_child)
    alter_topic = _blocking(Calls.alter_topic)
    describe_topic = _blocking(Calls.describe_topic)
    delete_topic = _blocking(Calls.delete_topic)
    purge_topic = _blocking(Calls.purge_topic)
    purge_key = _blocking(Calls.purge_key)
    pause_topic = _blocking(Calls.pause_topic)
    resume_topic = _blocking(Calls.resume_topic)
    consumers = _blocking(Calls.consumers)
    keys = _blocking(Calls.keys)
    jobs = _blocking(Calls.jobs)
    find_jobs = _blocking(Calls.find_jobs)
    settle_job = _blocking(Calls.settle_job)
    redrive_job = _blocking(Calls.redrive_job)
    set_schedule = _blocking(Calls.set_schedule)
    delete_schedule = _blocking(Calls.delete_schedule)
    pause_schedule = _blocking(Calls.pause_schedule)
    list_schedules = _blocking(Calls.list_schedules)
    members = _blocking(Calls.members)
    move_to = _blocking(Calls.move_to)
    moves = _blocking(Calls.moves)
    info = _blocking(Calls.info)
    _replay_page = _blocking(Calls._replay_page)

    def replay(
        self,
        topic: str,
        partition: int,
        start: int = 0,
        end: int = LAST_OFFSET,
        from_time_ms: int = 0,
        *,
        follow: bool = False,
    ) -> Iterator[Replayed]:
        """As `Client.replay`."""
        cursor = ReplayCursor(topic, partition, start, end, from_time_ms, follow)
        while cursor.has_more():
            yield from cursor.accept(self._replay_page(cursor))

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
        ahead: int = AHEAD_MAX,
        stop_lost_jobs: bool = False,
    ) -> None:
        """As `Client.work`. The handlers run on `concurrency` threads of their own.

        A thread cannot be stopped: after `time_limit` its record is retried, but it keeps its slot until it ends.
        If such threads keep all slots for ten limits, or a minute at most, this raises `NaradError`.
        With `stop_lost_jobs`, `delivery.lease_lost` becomes true about 2 s after a cancel; the handler has to ask.
        """
        if stop is not None and not hasattr(stop, "is_set"):
            raise TypeError(f"stop must be a threading.Event, not {type(stop).__name__}")
        threads = HandlerThreads(handler)
        work = _WorkerRun(self._executor, threads, stop)
        options = Options.checked(topic, concurrency, ahead, visibility_ms, retry_delay_ms, time_limit, stop_lost_jobs)

        thread = ensure_background()
        thread.check_caller()

        on_signal = work.on_signal if stop is None else None
        with handle_stop_signals(on_signal):
            atexit.register(work.stop_at_exit)
            try:
                error = thread.run(work.run(options), wake_s=_STOP_CHECK_S)
            finally:
                # After a second signal, the exit waits for no handler.
                if work.asked_to_stop or not threads.are_busy():
                    atexit.unregister(work.stop_at_exit)
        if error is not None:
            raise error

    def _call(self, start: Start[T]) -> T:
        """Runs the coroutine that `start` makes, and returns its result.

        It runs inline if it can, and else on the background thread. Where there can be no such
        thread, it runs on a temporary event loop.
        """
        try:
            # The call is registered before it asks for the thread. The interpreter's exit then
            # either sees the call and keeps the thread, or has begun, and the call gets no thread.
            open_calls.add(start)
            thread = usable_background()
            if thread is None:
                return run_without_thread(_call_on_new_connections(self._executor.client, start))

            thread.check_caller()
            result_or_rest = self._executor.begin(start)
            if isinstance(result_or_rest, CoroutineType):
                return cast(T, thread.run(result_or_rest, self._stall_s))
            return cast(T, result_or_rest)
        finally:
            open_calls.discard(start)
