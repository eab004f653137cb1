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
from .._client.follow import BRIEF_MS
from .._connection.waiting import spawn, within
from .._errors import TRANSIENT, NaradError
from .._numbers import Millis, WrongArgument, count, millis
from .._process.green import log
from .._records import Delivery
from .acks import ACK_WAIT_S, Acks
from .handlers import ungrouped
from .jobs import Jobs
from .leases import Keeper
from .outcomes import Outcomes
from .polls import Polls
from .rules import TopicRules
from .runner import Link, Runner
from .settling import Settling, Task
from .stop import CANCEL_GRACE_S, STOP_GRACE_S, Stop
from .time_limit import TimeLimit
from .topics import Schedule, Topics
from .window import AHEAD_MAX, Window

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
Begun = Union[Polled, Coroutine[Any, Any, Polled]]
#: Begins a call on the caller's thread.
Begin = Callable[[Callable[[Calls], Coroutine[Any, Any, Polled]]], Begun]


class Options(NamedTuple):
    schedule: Schedule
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
        return cls(Schedule(topic), concurrency, ahead, visibility_ms, retry_ms, limit, stop_lost_jobs)


class Worker:
    """It is made on its event loop. `is_stopped` may be asked on any thread."""

    def __init__(
        self,
        client: Calls,
        options: Options,
        runner: Runner,
        is_stopped: Callable[[], bool],
        begin: Begin | None = None,
    ) -> None:
        self._options = options
        self._runner = runner
        self._begin = begin
        self._floor = client._floor
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        #: A stop signal has come, so a KeyboardInterrupt in a handler is the second one.
        self.signalled = False

        patient = client._patient()
        topics = options.schedule.names
        self._rules = TopicRules(client)
        self._stop = Stop(is_stopped)
        stop_handler = runner.stop_lost if options.stop_lost_jobs else None
        self._keepers = {topic: Keeper(patient, topic, options.visibility_ms, stop_handler) for topic in topics}
        self._window = Window(options.concurrency, options.ahead)
        self._jobs = Jobs(options.concurrency, self._window, self._keepers, self._may_start)
        self._settling = Settling(client._give_up_s, self.look, self._end_with)
        self._acks = Acks(patient, self._jobs, self._settling)
        self._polls = Polls(
            client, options.schedule, options.visibility_ms, self, self._jobs, self._acks, self._window, self._rules
        )
        self._outcomes = Outcomes(
            client, self._keepers, self._rules, self._settling, self._stop, self._end_with, options.retry_delay_ms
        )

        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._is_fetching = False
        #: The task of a record that has the floor, and that record once it may start.
        self._isolating: Task | None = None
        self._alone: Delivery | None = None

        polls_here = begin and options.concurrency == len(topics) == 1
        check_time = options.time_limit.report_if_missed if options.time_limit else None
        poll_here = self._poll_here if polls_here else None
        runner.attach(Link(self._jobs, self._may_start, self.look, self._take_over, check_time, poll_here))

    async def run(self, stop: asyncio.Event, is_signalled: Callable[[], bool]) -> BaseException | None:
        """Returns what a handler has ended the worker with. Raising a SystemExit would end the event loop too."""
        helpers: list[Task] = [spawn(keeper.run()) for keeper in self._keepers.values()]
        if limit := self._options.time_limit:
            helpers.append(spawn(limit.watch(self._jobs, self._overrun)))
        fetching = spawn(self._fetch())
        asked = spawn(stop.wait())

        self._floor.workers.append(self._is_busy)
        try:
            ends: list[asyncio.Future[Any]] = [fetching, asked, self._stop.begun]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if is_signalled():
                topics = ",".join(self._keepers)
                log(logging.WARNING, "stopping the worker of %s at a signal; running jobs may finish", topics)

            self._wind_down(STOP_GRACE_S)
            await self._await_handlers()
        finally:
            await self._finish(fetching, [*helpers, asked])

        if self._stop.ending is None and not fetching.cancelled():
            fetching.result()
        return self._stop.ending

    async def _finish(self, fetching: Task, helpers: list[Task]) -> None:
        self._cancel_handlers()
        polls: list[Task] = [fetching, *self._polls.long_polls.values()]
        try:
            await self._until_settled()
            await asyncio.wait(polls, timeout=_LAST_POLL_S)
            for poll in polls:
                poll.cancel()
            await self._until_settled()  # what the last poll has brought
        finally:
            self._floor.workers.remove(self._is_busy)
            self._runner.cancel()
            helpers += [*polls, *self._settling.tasks(), *self._rules.lookups.values()]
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
        began = time.monotonic()
        while True:
            with contextlib.suppress(asyncio.TimeoutError):
                return await within(_STOP_REPORT_S, self._until_settled())

            if busy := self._jobs.in_time():
                records = ", ".join(f"{job.topic}/{job.lease[0]}@{job.lease[1]}" for job in busy[:_REPORTED_MAX])
                message = "stopping for %d s; handlers that still run: %d, for %s"
                log(logging.WARNING, message, time.monotonic() - began, len(busy), records)

    def _wind_down(self, grace_s: float) -> None:
        """From here on no handler starts, and no ack or nack takes longer than `grace_s`."""
        self._stop.begun.cancel()
        self._settling.shorten(grace_s)
        self._runner.wind_down()
        self.look()

    def _cancel_handlers(self) -> None:
        self._stop.is_cancelled = True
        self._wind_down(CANCEL_GRACE_S)
        self._runner.cancel()

    def _end_with(self, error: BaseException) -> None:
        if self._stop.ending is None:
            self._stop.ending = error
        self._wind_down(STOP_GRACE_S)
        if self.signalled and isinstance(error, KeyboardInterrupt):
            self._cancel_handlers()

    def may_poll(self) -> bool:
        return self._floor.taken is None and self._stop.is_wanted()

    def _may_start(self, delivery: Delivery) -> bool:
        return (self._floor.taken is None or delivery is self._alone) and self._stop.is_wanted()

    def look(self) -> None:
        """Follows any change of the jobs: starts what can start, and sends what cannot wait."""
        jobs = self._jobs
        jobs.kept = self._settling.kept_slots()
        if jobs.ready:
            if jobs.is_stuck():
                self._give_back(jobs.take_back())
            self._runner.start()

        if jobs.succeeded and not (self._acks.is_open and self.may_poll()):
            self._acks.send_queued()
        if self._timer is None and (jobs.ready or jobs.succeeded):
            now = time.monotonic()
            due = min(min(jobs.first_ended(), now) + ACK_WAIT_S, jobs.first_start_by())
            self._timer = self._loop.call_later(due - now, self._tick, context=self._context)
        self._changed.set()

    def _tick(self) -> None:
        self._timer = None
        if time.monotonic() >= self._jobs.first_ended() + ACK_WAIT_S:
            self._acks.send_queued()
        self.look()

    def _give_back(self, deliveries: list[Delivery]) -> list[Task]:
        for delivery in deliveries:
            self._keepers[delivery.topic].release(delivery)
        return self._acks.give_back(deliveries)

    def refuse(self, topic: str, deliveries: list[Delivery]) -> list[Task]:
        """Gives back records for which the worker has no slot."""
        self._jobs.hold(topic, deliveries)
        return self._give_back(deliveries)

    def admit(self, topic: str, deliveries: list[Delivery], room: int) -> None:
        self._jobs.hold(topic, deliveries)
        if deliveries[0].alone and self.may_poll():
            self._floor.take()
            self._isolating = spawn(self._run_alone(deliveries[0]))
            self._isolating.add_done_callback(lambda _: self._leave_floor(deliveries[0]))
        else:
            self._jobs.add(deliveries, room)
        self.look()

    async def _run_alone(self, delivery: Delivery) -> None:
        """Keeps the floor until the record is settled, or that is slow."""
        while not self._floor.is_clear():
            if not self._stop.is_wanted():
                return
            await asyncio.sleep(_ALONE_LOOK_S)

        self._alone = delivery
        self._jobs.add([delivery], 1)
        self.look()
        while not self._jobs.is_empty() or not self._settling.are_all_slow():
            await asyncio.sleep(_ALONE_LOOK_S)

    def _leave_floor(self, delivery: Delivery) -> None:
        if self._alone is not delivery:
            self._give_back([delivery])
        self._alone = self._isolating = None
        self._floor.leave()
        self.look()

    def _is_busy(self) -> bool:
        is_polling = self._is_fetching or bool(self._polls.long_polls)
        return is_polling or not self._jobs.is_empty() or bool(self._settling.tasks())

    def _take_over(self, delivery: Delivery, error: BaseException | None) -> None:
        hold = delivery._hold
        if not hold.timed_out and not hold.is_abandoned:
            self._settling.add_outcome(self._outcomes.settle(delivery, None if error is None else ungrouped(error)))

        # In this order, no thread finds the slot free in between.
        self._jobs.kept = self._settling.kept_slots()
        self._jobs.remove(delivery)
        self.look()

    def _overrun(self, delivery: Delivery) -> None:
        async def fail(limit: TimeLimit) -> None:
            await self._outcomes.settle(delivery, await limit.interrupt(delivery, self._runner))

        assert self._options.time_limit
        self._settling.add_outcome(fail(self._options.time_limit))
        self.look()

    async def _fetch(self) -> None:
        try:
            while self._stop.is_wanted():
                await self._fill_slots()
        except NaradError as error:
            if self._jobs.in_time():
                log(logging.WARNING, "stopping when the running jobs have ended: %s", error)
            raise
        finally:
            self._acks.close()
            self._changed.set()

    async def _fill_slots(self) -> None:
        """A poll needs a free slot, since only a slot can take a retry."""
        if self._floor.taken is not None:
            self._acks.close()
            await asyncio.wait([self._floor.taken, self._stop.begun], return_when=asyncio.FIRST_COMPLETED)
            return

        self._polls.send_acks_left_behind()
        room = self._jobs.free_slots() - len(self._polls.long_polls)
        if under_way := self._settling.records_under_way():
            room -= max(under_way - self._window.size(), 0)

        if room > 0:
            await self._poll(room)
        elif self._options.time_limit and self._is_hung():
            await self._options.time_limit.wait_for_slot(self._changed, self._is_hung)
        else:
            self._acks.is_open = True
            self._changed.clear()
            await self._changed.wait()

    def _is_hung(self) -> bool:
        return self._jobs.are_all_overrunning() and not self._settling.tasks() and self._stop.is_wanted()

    async def _poll(self, room: int) -> None:
        self._is_fetching = True
        try:
            return await self._polls.fetch(room)
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            if self._stop.begun.done():
                return
            if not isinstance(error, NaradError) or error.code not in TRANSIENT:
                raise
            self._polls.report_outage(self._options.schedule.names[0], error)
        finally:
            self._is_fetching = False

        self._acks.close()
        await asyncio.sleep(_OUTAGE_PAUSE_S)

    def _poll_here(self, done: Delivery) -> bool:
        """On the only handler's thread: acks, and leases the next jobs. Returns whether the event loop need not look.

        Whatever is not plain is left to the event loop.
        """
        assert self._begin
        jobs = self._jobs
        acks = jobs.take_succeeded() if self.may_poll() and not self._acks.is_detoured(done) else []
        if not acks:
            jobs.is_polling = False
            return False

        ahead = self._window.size()
        visibility_ms = self._options.visibility_ms
        begun: Begun
        try:
            begun = self._begin(
                lambda client: client._ack_and_consume(done.topic, acks, 1, ahead, BRIEF_MS, visibility_ms)
            )
        except RuntimeError:  # the client is closed, which the acks report
            begun = [], None

        if isinstance(begun, tuple) and begun[0] == [None] * len(acks) and (got := begun[1]) and not got[0].alone:
            for delivery in acks:
                delivery._hold.settled()
            jobs.hold(done.topic, got)
            jobs.add(got, 1)
            jobs.is_polling = False
            return len(got) == 1

        self._loop.call_soon_threadsafe(self._take_over_poll, acks, begun, context=self._context)
        return True

    def _take_over_poll(self, acks: list[Delivery], begun: Begun) -> None:
        async def finish() -> None:
            try:
                got = await self._acks.carry(acks, begun)
            finally:
                # Before the next job starts, whose thread may set it again.
                self._jobs.is_polling = False
                self._changed.set()

            if got:
                self.admit(acks[0].topic, got, 1)

        self._finishing = spawn(finish())
