"""The worker loop: leases records for its free slots, and a few more while jobs are short."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import time
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any, NamedTuple, Union

from .._client.batching import CALL_MAX_ITEMS
from .._client.calls import Calls, Polled
from .._client.poll_router import BRIEF_WAIT_MS
from .._connection.waiting import spawn, with_timeout
from .._errors import TRANSIENT, NaradError
from .._numbers import Millis, WrongArgument, count, millis
from .._process.green import log
from .._records import Delivery
from .acks import ACK_WAIT_S, AckSender
from .handlers import unwrap_group
from .jobs import JobTable
from .leases import LeaseKeeper
from .outcomes import OutcomeSettler
from .polls import Poller
from .runner import Runner, WorkerHooks
from .settings_cache import SettingsCache
from .settling import SettleTasks, Task
from .stop import CANCEL_GRACE_S, STOP_GRACE_S, StopState
from .time_limit import TimeLimit
from .topics import TopicPicker, Topics
from .window import AHEAD_MAX, PrefetchWindow

#: After a poll has given up, so that a short `give_up_s` makes no busy loop.
_OUTAGE_PAUSE_S = 1.0
#: How long the last poll stays open, so that records on their way go back before the client is
#: closed.
_LAST_POLL_S = 0.2
#: How often a worker that stops names the handlers that it waits for: once before a supervisor's 10 s are over.
_STOP_REPORT_S = 5.0
#: The records that such a line names.
_REPORTED_MAX = 10
#: A worker with shorter leases fetches nothing ahead: they could run out while they wait.
_AHEAD_VISIBILITY_MIN_MS = 1_000
#: How often a record that runs alone looks whether the others have ended. Such records are rare.
_ALONE_LOOK_S = 0.01

#: A poll's result, or the rest of that poll, which the event loop has to run.
InlinePoll = Union[Polled, Coroutine[Any, Any, Polled]]
#: Begins a call on the caller's thread.
BeginInline = Callable[[Callable[[Calls], Coroutine[Any, Any, Polled]]], InlinePoll]


class Options(NamedTuple):
    topic_picker: TopicPicker
    concurrency: int
    ahead: int
    visibility_ms: int
    retry_delay_ms: int | None
    time_limit: TimeLimit | None
    stop_lost_jobs: bool

    @classmethod
    def checked(
        cls,
        topic: Topics,
        concurrency: int,
        ahead: int,
        visibility_ms: Millis,
        retry_delay_ms: Millis | None,
        time_limit: timedelta | None,
        stop_lost_jobs: bool,
    ) -> Options:
        """From a user's arguments."""
        if not isinstance(stop_lost_jobs, bool):
            raise WrongArgument(f"stop_lost_jobs must be True or False, not {stop_lost_jobs!r}")

        limit = None if time_limit is None else TimeLimit(time_limit)
        retry_ms = None if retry_delay_ms is None else millis("retry_delay_ms", retry_delay_ms)
        concurrency = count("concurrency", concurrency, 1, CALL_MAX_ITEMS)
        visibility_ms = millis("visibility_ms", visibility_ms, 1)

        ahead = count("ahead", ahead, 0, AHEAD_MAX)
        if visibility_ms < _AHEAD_VISIBILITY_MIN_MS:
            ahead = 0
        return cls(TopicPicker(topic), concurrency, ahead, visibility_ms, retry_ms, limit, stop_lost_jobs)


class Worker:
    """It is made on its event loop. `is_stopped` may be asked on any thread."""

    def __init__(
        self,
        client: Calls,
        options: Options,
        runner: Runner,
        is_stopped: Callable[[], bool],
        begin: BeginInline | None = None,
    ) -> None:
        self._options = options
        self._runner = runner
        self._begin = begin
        self._isolation = client._isolation
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        #: A stop signal has come, so a KeyboardInterrupt in a handler is the second one.
        self.signalled = False

        patient = client._with_endless_retries()
        topics = options.topic_picker.names
        self._settings_cache = SettingsCache(client)
        self._stop = StopState(is_stopped)
        stop_handler = runner.stop_lost if options.stop_lost_jobs else None
        self._keepers = {topic: LeaseKeeper(patient, topic, options.visibility_ms, stop_handler) for topic in topics}
        self._window = PrefetchWindow(options.concurrency, options.ahead)
        self._jobs = JobTable(options.concurrency, self._window, self._keepers, self._may_start)
        self._settling = SettleTasks(client._give_up_s, self.advance, self._end_with)
        self._acks = AckSender(patient, self._jobs, self._settling)
        self._poller = Poller(
            client,
            options.topic_picker,
            options.visibility_ms,
            self,
            self._jobs,
            self._acks,
            self._window,
            self._settings_cache,
        )
        self._outcomes = OutcomeSettler(
            client,
            self._keepers,
            self._settings_cache,
            self._settling,
            self._stop,
            self._end_with,
            options.retry_delay_ms,
        )

        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._is_fetching = False
        #: The task of a record that has the floor, and that record once it may start.
        self._isolating: Task | None = None
        self._alone: Delivery | None = None

        polls_here = begin and options.concurrency == len(topics) == 1
        check_time = options.time_limit.report_if_missed if options.time_limit else None
        poll_inline = self._poll_inline if polls_here else None
        runner.attach(WorkerHooks(self._jobs, self._may_start, self.advance, self._take_over, check_time, poll_inline))

    async def run(self, stop: asyncio.Event, is_signalled: Callable[[], bool]) -> BaseException | None:
        """Returns what a handler has ended the worker with. Raising a SystemExit would end the event loop too."""
        helpers: list[Task] = [spawn(keeper.run()) for keeper in self._keepers.values()]
        if limit := self._options.time_limit:
            helpers.append(spawn(limit.watch(self._jobs, self._overrun)))
        fetching = spawn(self._fetch())
        stop_requested = spawn(stop.wait())

        self._isolation.workers.append(self._is_busy)
        try:
            ends: list[asyncio.Future[Any]] = [fetching, stop_requested, self._stop.begun]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if is_signalled():
                topics = ",".join(self._keepers)
                log(logging.WARNING, "stopping the worker of %s at a signal; running jobs may finish", topics)

            self._wind_down(STOP_GRACE_S)
            await self._await_handlers()
        finally:
            await self._finish(fetching, [*helpers, stop_requested])

        if self._stop.error is None and not fetching.cancelled():
            fetching.result()
        return self._stop.error

    async def _finish(self, fetching: Task, helpers: list[Task]) -> None:
        self._cancel_handlers()
        polls: list[Task] = [fetching, *self._poller.long_polls.values()]
        try:
            await self._until_settled()
            await asyncio.wait(polls, timeout=_LAST_POLL_S)
            for poll in polls:
                poll.cancel()
            await self._until_settled()  # what the last poll has brought
        finally:
            self._isolation.workers.remove(self._is_busy)
            self._runner.cancel()
            helpers += [*polls, *self._settling.tasks(), *self._settings_cache.lookups.values()]
            helpers += [self._isolating] if self._isolating else []
            for helper in helpers:
                helper.cancel()
            await asyncio.gather(*helpers, return_exceptions=True)

    async def _until_settled(self) -> None:
        while not self._jobs.is_empty() or self._isolating or self._settling.tasks():
            self._changed.clear()
            await self._changed.wait()

    async def _await_handlers(self) -> None:
        """A handler may never end, as when the stop signal has also killed the processes of its pool."""
        began_at = time.monotonic()
        while True:
            with contextlib.suppress(asyncio.TimeoutError):
                return await with_timeout(_STOP_REPORT_S, self._until_settled())

            if busy := self._jobs.running_in_time():
                records = ", ".join(f"{job.topic}/{job.lease[0]}@{job.lease[1]}" for job in busy[:_REPORTED_MAX])
                message = "stopping for %d s; handlers that still run: %d, for %s"
                log(logging.WARNING, message, time.monotonic() - began_at, len(busy), records)

    def _wind_down(self, grace_s: float) -> None:
        """From here on no handler starts, and no ack or nack takes longer than `grace_s`."""
        self._stop.begun.cancel()
        self._settling.shorten(grace_s)
        self._runner.wind_down()
        self.advance()

    def _cancel_handlers(self) -> None:
        self._stop.is_cancelled = True
        self._wind_down(CANCEL_GRACE_S)
        self._runner.cancel()

    def _end_with(self, error: BaseException) -> None:
        if self._stop.error is None:
            self._stop.error = error
        self._wind_down(STOP_GRACE_S)
        if self.signalled and isinstance(error, KeyboardInterrupt):
            self._cancel_handlers()

    def may_poll(self) -> bool:
        return self._isolation.held is None and self._stop.should_continue()

    def _may_start(self, delivery: Delivery) -> bool:
        return (self._isolation.held is None or delivery is self._alone) and self._stop.should_continue()

    def advance(self) -> None:
        """Follows any change of the jobs: starts what can start, and sends what cannot wait."""
        jobs = self._jobs
        jobs.settling_slots = self._settling.occupied_slots()
        if jobs.ready:
            if jobs.has_unstartable():
                self._give_back(jobs.take_unstartable())
            self._runner.start()

        if jobs.succeeded and not (self._acks.waits_for_poll and self.may_poll()):
            self._acks.send_queued()
        if self._timer is None and (jobs.ready or jobs.succeeded):
            now = time.monotonic()
            due = min(min(jobs.oldest_success_at(), now) + ACK_WAIT_S, jobs.first_start_by())
            self._timer = self._loop.call_later(due - now, self._tick, context=self._context)
        self._changed.set()

    def _tick(self) -> None:
        self._timer = None
        if time.monotonic() >= self._jobs.oldest_success_at() + ACK_WAIT_S:
            self._acks.send_queued()
        self.advance()

    def _give_back(self, deliveries: list[Delivery]) -> list[Task]:
        for delivery in deliveries:
            self._keepers[delivery.topic].release(delivery)
        return self._acks.give_back(deliveries)

    def refuse(self, topic: str, deliveries: list[Delivery]) -> list[Task]:
        """Gives back records for which the worker has no slot."""
        self._jobs.track(topic, deliveries)
        return self._give_back(deliveries)

    def admit(self, topic: str, deliveries: list[Delivery], free_slots: int) -> None:
        self._jobs.track(topic, deliveries)
        if deliveries[0].alone and self.may_poll():
            self._isolation.acquire()
            self._isolating = spawn(self._run_alone(deliveries[0]))
            self._isolating.add_done_callback(lambda _: self._leave_floor(deliveries[0]))
        else:
            self._jobs.add(deliveries, free_slots)
        self.advance()

    async def _run_alone(self, delivery: Delivery) -> None:
        """Keeps the floor until the record is settled, or that is slow."""
        while not self._isolation.are_workers_idle():
            if not self._stop.should_continue():
                return
            await asyncio.sleep(_ALONE_LOOK_S)

        self._alone = delivery
        self._jobs.add([delivery], 1)
        self.advance()
        while not self._jobs.is_empty() or not self._settling.are_all_slow():
            await asyncio.sleep(_ALONE_LOOK_S)

    def _leave_floor(self, delivery: Delivery) -> None:
        if self._alone is not delivery:
            self._give_back([delivery])
        self._alone = self._isolating = None
        self._isolation.release()
        self.advance()

    def _is_busy(self) -> bool:
        is_polling = self._is_fetching or bool(self._poller.long_polls)
        return is_polling or not self._jobs.is_empty() or bool(self._settling.tasks())

    def _take_over(self, delivery: Delivery, error: BaseException | None) -> None:
        lease_state = delivery._lease_state
        if not lease_state.is_timed_out and not lease_state.is_abandoned:
            self._settling.add_outcome(self._outcomes.settle(delivery, None if error is None else unwrap_group(error)))

        # In this order, no thread finds the slot free in between.
        self._jobs.settling_slots = self._settling.occupied_slots()
        self._jobs.remove(delivery)
        self.advance()

    def _overrun(self, delivery: Delivery) -> None:
        async def fail(limit: TimeLimit) -> None:
            await self._outcomes.settle(delivery, await limit.interrupt(delivery, self._runner))

        assert self._options.time_limit
        self._settling.add_outcome(fail(self._options.time_limit))
        self.advance()

    async def _fetch(self) -> None:
        try:
            while self._stop.should_continue():
                await self._fill_slots()
        except NaradError as error:
            if self._jobs.running_in_time():
                log(logging.WARNING, "stopping when the running jobs have ended: %s", error)
            raise
        finally:
            self._acks.stop_waiting()
            self._changed.set()

    async def _fill_slots(self) -> None:
        """A poll needs a free slot, since only a slot can take a retry."""
        if self._isolation.held is not None:
            self._acks.stop_waiting()
            await asyncio.wait([self._isolation.held, self._stop.begun], return_when=asyncio.FIRST_COMPLETED)
            return

        self._poller.send_acks_left_behind()
        free_slots = self._jobs.free_slots() - len(self._poller.long_polls)
        if under_way := self._settling.records_under_way():
            free_slots -= max(under_way - self._window.size(), 0)

        if free_slots > 0:
            await self._poll(free_slots)
        elif self._options.time_limit and self._is_hung():
            await self._options.time_limit.wait_for_slot(self._changed, self._is_hung)
        else:
            self._acks.waits_for_poll = True
            self._changed.clear()
            await self._changed.wait()

    def _is_hung(self) -> bool:
        return self._jobs.are_all_overrunning() and not self._settling.tasks() and self._stop.should_continue()

    async def _poll(self, free_slots: int) -> None:
        self._is_fetching = True
        try:
            return await self._poller.fetch(free_slots)
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            if self._stop.begun.done():
                return
            if not isinstance(error, NaradError) or error.code not in TRANSIENT:
                raise
            self._poller.report_outage(self._options.topic_picker.names[0], error)
        finally:
            self._is_fetching = False

        self._acks.stop_waiting()
        await asyncio.sleep(_OUTAGE_PAUSE_S)

    def _poll_inline(self, done: Delivery) -> bool:
        """On the only handler's thread: acks, and leases the next jobs. Returns whether the event loop need not look.

        Whatever is not plain is left to the event loop.
        """
        assert self._begin
        jobs = self._jobs
        acks = jobs.take_succeeded() if self.may_poll() and not self._acks.is_sent_separately(done) else []
        if not acks:
            jobs.is_polling = False
            return False

        ahead = self._window.size()
        visibility_ms = self._options.visibility_ms
        begun: InlinePoll
        try:
            begun = self._begin(
                lambda client: client._ack_and_consume(done.topic, acks, 1, ahead, BRIEF_WAIT_MS, visibility_ms)
            )
        except RuntimeError:  # the client is closed, which the acks report
            begun = [], None

        if isinstance(begun, tuple) and begun[0] == [None] * len(acks) and (got := begun[1]) and not got[0].alone:
            for delivery in acks:
                delivery._lease_state.mark_settled()
            jobs.track(done.topic, got)
            jobs.add(got, 1)
            jobs.is_polling = False
            return len(got) == 1

        self._loop.call_soon_threadsafe(self._take_over_poll, acks, begun, context=self._context)
        return True

    def _take_over_poll(self, acks: list[Delivery], begun: InlinePoll) -> None:
        async def finish() -> None:
            try:
                got = await self._acks.finish_poll(acks, begun)
            finally:
                # Before the next job starts, whose thread may set it again.
                self._jobs.is_polling = False
                self._changed.set()

            if got:
                self.admit(acks[0].topic, got, 1)

        self._finishing = spawn(finish())
