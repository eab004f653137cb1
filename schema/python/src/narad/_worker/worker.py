"""The worker's main loop, which leases records for its free slots and its prefetch window.

A *slot* is room for one running handler. The *prefetch window* is how many more records are leased
while jobs are short. A job runs *alone*, under its client's isolation lock, if the node marks it as
one that may kill its process. An *inline* poll runs on the thread of a blocking worker's only
handler, and not on the event loop.

A job's ack is queued, and normally *waits* for the next poll to carry it, which saves a call.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any, Union

from .._client.calls import Calls, Polled
from .._client.poll_router import BRIEF_WAIT_MS
from .._connection.waiting import spawn, with_timeout
from .._errors import TRANSIENT, NaradError
from .._process.green import log
from .._records import Delivery
from .acks import ACK_WAIT_S, AckSender
from .handlers import unwrap_group
from .jobs import JobTable
from .leases import LeaseKeeper
from .options import Options
from .outcomes import OutcomeSettler
from .polls import Poller
from .runner import Runner, WorkerHooks
from .settings_cache import SettingsCache
from .settling import SettleTasks, Task
from .stop import CANCEL_GRACE_S, STOP_GRACE_S, StopState
from .time_limit import TimeLimit
from .window import PrefetchWindow

#: The pause after a poll has given up, so that a short `give_up_s` makes no busy loop.
_OUTAGE_PAUSE_S = 1.0
#: How long the last poll stays open, so that records on their way are given back before the client
#: is closed.
_LAST_POLL_S = 0.2
#: How often a stopping worker logs the handlers that it waits for. That is once before a
#: supervisor's 10 s are over.
_STOP_REPORT_S = 5.0
#: The most records that such a message names.
_REPORTED_MAX = 10
#: How often a job that must run alone checks whether the others have ended. Such jobs are rare.
_ALONE_CHECK_S = 0.01

#: The result of a poll that was begun inline, or the rest of it, which the event loop has to run.
InlinePoll = Union[Polled, Coroutine[Any, Any, Polled]]
#: A function that begins a poll inline, on its caller's thread.
BeginInline = Callable[[Callable[[Calls], Coroutine[Any, Any, Polled]]], InlinePoll]


class Worker:
    """One run of `work`: it connects the poller, the runner and the settling of jobs.

    It must be created on its event loop. `is_stopped` may be called on any thread. With
    `begin_inline`, a worker with one slot and one topic polls on its handler's thread.
    """

    def __init__(
        self,
        client: Calls,
        options: Options,
        runner: Runner,
        is_stopped: Callable[[], bool],
        begin_inline: BeginInline | None = None,
    ) -> None:
        self._options = options
        self._runner = runner
        self._begin_inline = begin_inline
        self._isolation = client._isolation
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        #: Whether a stop signal has come, so that a `KeyboardInterrupt` in a handler is the second
        #: one. Only the asyncio client sets it.
        self.signalled = False

        retrying_client = client._with_endless_retries()
        topics = options.topic_picker.names
        self._settings_cache = SettingsCache(client)
        self._stop = StopState(is_stopped)
        stop_handler = runner.stop_lost if options.stop_lost_jobs else None
        self._keepers = {
            topic: LeaseKeeper(retrying_client, topic, options.visibility_ms, stop_handler) for topic in topics
        }
        self._window = PrefetchWindow(options.concurrency, options.ahead)
        self._jobs = JobTable(options.concurrency, self._window, self._keepers, self._may_start)
        self._settling = SettleTasks(client._give_up_s, on_change=self.advance, on_fault=self._end_with)
        self._acks = AckSender(retrying_client, self._jobs, self._settling)
        self._poller = Poller(
            client,
            topic_picker=options.topic_picker,
            visibility_ms=options.visibility_ms,
            worker=self,
            jobs=self._jobs,
            acks=self._acks,
            window=self._window,
            settings_cache=self._settings_cache,
        )
        self._outcomes = OutcomeSettler(
            client,
            keepers=self._keepers,
            settings_cache=self._settings_cache,
            settling=self._settling,
            stop=self._stop,
            end_worker=self._end_with,
            retry_delay_ms=options.retry_delay_ms,
        )

        #: Wakes whatever waits for a change of the jobs. Each waiter clears it before it waits.
        self._changed = asyncio.Event()
        #: The timer for `_tick`, while acks or prefetched jobs are waiting.
        self._timer: asyncio.TimerHandle | None = None
        #: Whether `_poll` is waiting for the poller, so that records may be on their way.
        self._is_fetching = False
        #: The task of a job that holds the isolation lock, and that job once it may start.
        self._isolation_task: Task | None = None
        self._isolated_job: Delivery | None = None

        polls_inline = begin_inline and options.concurrency == 1 and len(topics) == 1
        hooks = WorkerHooks(
            jobs=self._jobs,
            may_start=self._may_start,
            advance=self.advance,
            take_over_job=self._take_over_job,
            check_time=options.time_limit.report_if_missed if options.time_limit else None,
            poll_inline=self._poll_inline if polls_inline else None,
        )
        runner.attach(hooks)

    async def run(self, stop: asyncio.Event, is_signalled: Callable[[], bool]) -> BaseException | None:
        """Works until it is stopped. If a job's exception has ended it, returns that exception.

        That is returned and not raised, since a `SystemExit` would end the event loop too. An error
        that ends the polling is raised. `is_signalled` only decides whether the stop is logged.
        """
        helpers: list[Task] = [spawn(keeper.run()) for keeper in self._keepers.values()]
        time_limit = self._options.time_limit
        if time_limit:
            helpers.append(spawn(time_limit.watch(self._jobs, self._on_overrun)))
        fetching = spawn(self._fetch_until_stopped())
        stop_requested = spawn(stop.wait())

        self._isolation.workers.append(self._is_busy)
        try:
            ends: list[asyncio.Future[Any]] = [fetching, stop_requested, self._stop.begun]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if is_signalled():
                topics = ",".join(self._keepers)
                log(logging.WARNING, "stopping the worker of %s at a signal; running jobs may finish", topics)

            self._wind_down(STOP_GRACE_S)
            await self._wait_for_handlers()
        finally:
            await self._shut_down(fetching, [*helpers, stop_requested])

        if self._stop.error is None and not fetching.cancelled():
            fetching.result()  # this raises the error that has ended the polling, if any
        return self._stop.error

    async def _shut_down(self, fetching: Task, helpers: list[Task]) -> None:
        """Cancels the remaining handlers, settles what it can, and ends the worker's tasks.

        Handlers on threads cannot be cancelled, so their jobs stay unsettled. `fetching` is the
        task of the poll loop. Open polls get a moment to end, since records may be on their way.
        """
        self._cancel_handlers()
        polls: list[Task] = [fetching, *self._poller.long_polls.values()]
        try:
            await self._wait_until_settled()
            await asyncio.wait(polls, timeout=_LAST_POLL_S)
            for poll in polls:
                poll.cancel()
            await self._wait_until_settled()  # the last poll may have brought records to give back
        finally:
            self._isolation.workers.remove(self._is_busy)
            self._runner.cancel()

            tasks = [*helpers, *polls, *self._settling.tasks(), *self._settings_cache.lookups.values()]
            if self._isolation_task:
                tasks.append(self._isolation_task)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _wait_until_settled(self) -> None:
        """Waits until the worker has no job left, and no ack or nack is under way."""
        while not self._jobs.is_empty() or self._isolation_task or self._settling.tasks():
            self._changed.clear()
            await self._changed.wait()

    async def _wait_for_handlers(self) -> None:
        """Waits until all jobs are settled, and periodically logs the handlers that still run.

        A handler may never end, as when the stop signal has also killed the processes of its pool.
        """
        began_at = time.monotonic()
        while True:
            with contextlib.suppress(asyncio.TimeoutError):
                await with_timeout(_STOP_REPORT_S, self._wait_until_settled())
                return

            running = self._jobs.running_in_time()
            if running:
                names = [f"{job.topic}/{job.lease.partition}@{job.lease.offset}" for job in running[:_REPORTED_MAX]]
                message = "stopping for %d s; handlers that still run: %d, for %s"
                log(logging.WARNING, message, time.monotonic() - began_at, len(running), ", ".join(names))

    def _wind_down(self, grace_s: float) -> None:
        """Begins the stop. A later call can only shorten the grace period.

        From here on no handler starts, and each ack or nack is cancelled after about `grace_s`.
        """
        self._stop.begun.cancel()  # makes it done, and unlike `set_result` may be repeated
        self._settling.shorten(grace_s)
        self._runner.wind_down()
        self.advance()

    def _cancel_handlers(self) -> None:
        """Cancels the running handlers, and leaves acks and nacks only a short time."""
        self._stop.is_cancelled = True
        self._wind_down(CANCEL_GRACE_S)
        self._runner.cancel()

    def _end_with(self, error: BaseException) -> None:
        """Stops the worker because of `error`, which `run` returns if it is the first.

        A `KeyboardInterrupt` after a stop signal is a second signal, and also cancels the handlers.
        """
        if self._stop.error is None:
            self._stop.error = error
        self._wind_down(STOP_GRACE_S)
        if self.signalled and isinstance(error, KeyboardInterrupt):
            self._cancel_handlers()

    def may_poll(self) -> bool:
        """Returns whether the worker may poll: it is not stopping, and no job runs alone."""
        return self._isolation.held is None and self._stop.should_continue()

    def _may_start(self, delivery: Delivery) -> bool:
        """Returns whether the job may start: there is no stop, and no other job runs alone.

        The job table calls this on any thread and under its lock, so it must not use that table.
        """
        if self._isolation.held is not None and delivery is not self._isolated_job:
            return False
        return self._stop.should_continue()

    def advance(self) -> None:
        """Reacts to a change of the jobs: starts the ready ones, or gives them back if it must.

        It also sends the queued acks unless a poll will carry them, sets the timer for the acks and
        prefetched jobs that are left waiting, and wakes the poll loop.
        """
        jobs = self._jobs
        jobs.settling_slots = self._settling.occupied_slots()
        if jobs.ready:
            if jobs.has_unstartable():
                self._give_back(jobs.take_unstartable())
            self._runner.start()

        if jobs.succeeded:
            will_poll_carry_acks = self._acks.waits_for_poll and self.may_poll()
            if not will_poll_carry_acks:
                self._acks.send_queued()

        if self._timer is None and (jobs.ready or jobs.succeeded):
            now = time.monotonic()
            # With no ack queued, the time counts from now: a job may queue one without an advance.
            acks_due_at = min(jobs.oldest_success_at(), now) + ACK_WAIT_S
            due_at = min(acks_due_at, jobs.first_start_by())
            self._timer = self._loop.call_later(due_at - now, self._tick, context=self._context)

        self._changed.set()

    def _tick(self) -> None:
        """Sends the acks that have waited too long for a poll, and advances the worker."""
        self._timer = None
        if time.monotonic() >= self._jobs.oldest_success_at() + ACK_WAIT_S:
            self._acks.send_queued()
        self.advance()

    def _give_back(self, deliveries: list[Delivery]) -> list[Task]:
        """Gives back records that no handler has seen, and returns the tasks that do it."""
        for delivery in deliveries:
            self._keepers[delivery.topic].release(delivery)
        return self._acks.give_back(deliveries)

    def refuse(self, topic: str, deliveries: list[Delivery]) -> list[Task]:
        """Gives back polled records that have no slot, and returns the tasks that do it."""
        self._jobs.track(topic, deliveries)  # giving back needs each record's topic and lease state
        return self._give_back(deliveries)

    def admit(self, topic: str, deliveries: list[Delivery], free_slots: int) -> None:
        """Takes the records of a poll as jobs. Those beyond the first `free_slots` were prefetched.

        A record that is marked `alone` is the only one of its poll, and takes the isolation lock.
        During a stop, or while another job runs alone, `advance` gives all the records back.
        """
        self._jobs.track(topic, deliveries)

        first = deliveries[0]
        if first.alone and self.may_poll():
            self._isolation.acquire()
            self._isolation_task = spawn(self._run_alone(first))
            self._isolation_task.add_done_callback(lambda _: self._end_isolation(first))
        else:
            self._jobs.add(deliveries, free_slots)
        self.advance()

    async def _run_alone(self, delivery: Delivery) -> None:
        """Waits until no other job of the client is leased, and then runs this one.

        It returns when the job is settled, or its settling only waits, as for a slow node. The
        isolation lock is held until then. If the worker stops first, the job is not run.
        """
        while not self._isolation.are_workers_idle():
            if not self._stop.should_continue():
                return
            await asyncio.sleep(_ALONE_CHECK_S)

        self._isolated_job = delivery
        self._jobs.add([delivery], free_slots=1)
        self.advance()
        while not self._jobs.is_empty() or not self._settling.are_all_slow():
            await asyncio.sleep(_ALONE_CHECK_S)

    def _end_isolation(self, delivery: Delivery) -> None:
        """Releases the isolation lock, and gives the record back unless `_run_alone` queued it.

        It is no part of `_run_alone`, since that task may be cancelled before it begins.
        """
        if self._isolated_job is not delivery:
            self._give_back([delivery])

        self._isolated_job = None
        self._isolation_task = None
        self._isolation.release()
        self.advance()

    def _is_busy(self) -> bool:
        """Returns whether this worker holds a lease or polls, so that no job can run alone."""
        if self._is_fetching or self._poller.long_polls:
            return True
        return not self._jobs.is_empty() or bool(self._settling.tasks())

    def _take_over_job(self, delivery: Delivery, error: BaseException | None) -> None:
        """Takes from the runner a job that has ended but cannot be acked, and starts to settle it.

        `error` is None if the handler has returned, but too late or after the loss of its lease.
        Two kinds of job are only removed: one that was already failed at its time limit, and one
        that was given up when the worker was cancelled.
        """
        lease_state = delivery._lease_state
        if not lease_state.is_timed_out and not lease_state.is_abandoned:
            if error is not None:
                error = unwrap_group(error)
            self._settling.add_outcome(self._outcomes.settle(delivery, error))

        # The slot is counted as settling before the job is removed, so no thread finds it free in
        # between.
        self._jobs.settling_slots = self._settling.occupied_slots()
        self._jobs.remove(delivery)
        self.advance()

    def _on_overrun(self, delivery: Delivery) -> None:
        """Starts to fail a job whose handler has passed the time limit."""
        assert self._options.time_limit
        self._settling.add_outcome(self._fail_overrun(delivery, self._options.time_limit))
        self.advance()

    async def _fail_overrun(self, delivery: Delivery, time_limit: TimeLimit) -> None:
        """Tries to stop a handler that is past the time limit, and settles its job as failed."""
        error = await time_limit.interrupt(delivery, self._runner)
        await self._outcomes.settle(delivery, error)

    async def _fetch_until_stopped(self) -> None:
        """Keeps the slots filled until the worker stops. Raises if it cannot go on polling."""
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
        """Polls once if a slot is free and no job runs alone, or else waits for a change.

        It never polls only to prefetch, since a node gives retries only for free slots. It raises
        if handlers that are past the time limit hold all slots for too long.
        """
        if self._isolation.held is not None:
            self._acks.stop_waiting()
            await asyncio.wait([self._isolation.held, self._stop.begun], return_when=asyncio.FIRST_COMPLETED)
            return

        self._poller.send_uncarried_acks()
        free_slots = self._jobs.free_slots() - len(self._poller.long_polls)  # each reserves a slot

        # Records that are being acked or given back fill the prefetch window first, and then slots.
        under_way = self._settling.records_under_way()
        if under_way:
            free_slots -= max(under_way - self._window.size(), 0)

        if free_slots > 0:
            await self._poll(free_slots)
        elif self._options.time_limit and self._is_hung():
            await self._options.time_limit.wait_for_slot(self._changed, self._is_hung)
        else:
            self._acks.waits_for_poll = True  # the next success frees a slot, and so causes a poll
            self._changed.clear()
            await self._changed.wait()

    def _is_hung(self) -> bool:
        """Returns whether the worker is stuck, with all its handlers past the time limit."""
        return self._jobs.are_all_overrunning() and not self._settling.tasks() and self._stop.should_continue()

    async def _poll(self, free_slots: int) -> None:
        """Has the poller fetch records. After a transient error it logs the outage and pauses.

        Any other error is raised. Once the worker is stopping, errors are ignored.
        """
        self._is_fetching = True
        try:
            await self._poller.fetch(free_slots)
            return
        except (NaradError, RuntimeError) as error:  # RuntimeError: the client is closed
            if self._stop.begun.done():
                return
            if not isinstance(error, NaradError) or error.code not in TRANSIENT:
                raise
            # The outage is logged for the first topic, whichever topic's poll has failed.
            self._poller.report_outage(self._options.topic_picker.names[0], error)
        finally:
            self._is_fetching = False

        self._acks.stop_waiting()
        await asyncio.sleep(_OUTAGE_PAUSE_S)

    def _poll_inline(self, finished: Delivery) -> bool:
        """Acks the finished jobs and leases the next, on the only handler's thread.

        `finished` has just succeeded. Returns whether the caller has to ask the event loop to
        `advance`. A poll is finished here only if its answer comes at once, settles all acks, and
        brings jobs that need not run alone. Otherwise the event loop finishes it, and
        `jobs.is_polling` keeps the slot until then.
        """
        assert self._begin_inline
        jobs = self._jobs

        # Acks and polling are left to the event loop if the worker may not poll, if a poll has
        # lately failed to ack in this partition, or if the event loop has taken the acks already.
        acks: list[Delivery] = []
        if self.may_poll() and not self._acks.is_sent_separately(finished):
            acks = jobs.take_succeeded()
        if not acks:
            jobs.is_polling = False
            return True

        topic = finished.topic
        ahead = self._window.size()
        visibility_ms = self._options.visibility_ms
        poll: InlinePoll
        try:
            poll = self._begin_inline(
                lambda client: client._ack_and_consume(
                    topic, acks, max_records=1, ahead=ahead, wait_ms=BRIEF_WAIT_MS, visibility_ms=visibility_ms
                )
            )
        except RuntimeError:  # the client is closed, which is logged when the acks are sent again
            poll = [], None  # the result of a failed poll

        if isinstance(poll, tuple):  # the poll has ended on this thread
            ack_results, deliveries = poll
            are_all_acked = ack_results == [None] * len(acks)
            if are_all_acked and deliveries and not deliveries[0].alone:
                for delivery in acks:
                    delivery._lease_state.mark_settled()
                jobs.track(topic, deliveries)
                jobs.add(deliveries, free_slots=1)
                jobs.is_polling = False
                return len(deliveries) > 1  # prefetched jobs need the event loop's timer

        self._loop.call_soon_threadsafe(self._take_over_poll, acks, poll, context=self._context)
        return False

    def _take_over_poll(self, acks: list[Delivery], poll: InlinePoll) -> None:
        """Starts the task that finishes an inline poll, which the handler's thread cannot do.

        The task is stored only because the event loop keeps no strong reference to it.
        """
        self._inline_poll_task = spawn(self._finish_inline_poll(acks, poll))

    async def _finish_inline_poll(self, acks: list[Delivery], poll: InlinePoll) -> None:
        """Handles the answer of a poll that was begun inline, and admits its records."""
        try:
            deliveries = await self._acks.finish_poll(acks, poll)
        finally:
            # `is_polling` is cleared before the next job starts, whose thread may set it again.
            self._jobs.is_polling = False
            self._changed.set()

        if deliveries:
            self.admit(acks[0].topic, deliveries, free_slots=1)
