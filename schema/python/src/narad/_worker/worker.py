"""The worker loop: leases as many records as there are free handlers, and settles each as its handler ends."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from .._client.batching import CALL_MAX_ITEMS
from .._client.calls import Calls
from .._client.sender import Unsettled
from .._client.settings import Rules
from .._connection.waiting import spawn
from .._errors import LEASE_GONE, TRANSIENT, NaradError, Postpone, Reject, Retry, reason_of
from .._numbers import LEASE_MAX_MS, Millis, count, millis
from .._process.fork import exit_child
from .._process.green import log
from .._records import Delivery
from .acks import Acks
from .delays import AT_ONCE_MS, DOUBT_LAST_MS, DOUBT_SIGNAL_MS, doubled, doubt_time_ms
from .handlers import (
    Abandoned,
    NeverRan,
    Unread,
    WrongHandler,
    asks_to_exit,
    check_handler,
    check_result,
    is_of_killed_child,
    ungrouped,
)
from .leases import Hold, Keeper
from .polls import Polls
from .streak import Begun, Borrower, Streak, present
from .time_limit import TimeLimit
from .topics import Schedule, Topics

#: The long poll of a worker of one topic: short enough to notice a silent node soon.
_POLL_MS = 10_000
#: After a poll has given up, so that a short `give_up_s` makes no busy loop.
_OUTAGE_PAUSE_S = 1.0
#: How long a failure waits to hear whether the topic has a backoff: enough to find another node.
_LOOKUP_S = 2.0
#: How long an ack or nack is repeated, unless `give_up_s` is more: longer than a restart takes.
_SETTLE_S = 120.0
#: Slow acks and nacks that leave their handler's place to other records. Each keeps its record in memory.
_SLOW_MAX = 1_024
#: How long a worker that stops waits for an ack or nack: well within the 10 s after which supervisors begin to kill.
_STOP_GRACE_S = 3.0
#: The same for a cancelled worker: enough for a node that is there.
_CANCEL_GRACE_S = 0.5
#: How long the last poll stays open, so that records on their way go back before the client is
#: closed.
_LAST_POLL_S = 0.2
#: Acks and nacks share one timer, since a timer for each would show in the time of every record.
_TICK_S = 0.25
#: How often a worker that stops names the handlers that it waits for: once before a supervisor's 10 s are over.
_STOP_REPORT_S = 5.0
#: The records that such a line names.
_REPORTED_MAX = 10
_NO_ANSWER = "its owner did not answer in time"


def _failure_line(delivery: Delivery, error: BaseException) -> str:
    """It says nothing of a retry or a dead letter, since the job may have been cancelled."""
    return f"failed in delivery {delivery.deliveries}: {reason_of(error)}"


@dataclass
class Worker:
    client: Calls
    schedule: Schedule
    handler: Callable[[Delivery], Awaitable[object]]
    concurrency: int
    visibility_ms: int
    retry_delay_ms: int | None
    time_limit: TimeLimit | None
    borrower: Borrower | None = None

    @classmethod
    def checked(
        cls,
        client: Calls,
        topic: Topics,
        handler: Callable[[Delivery], Awaitable[object]],
        concurrency: int,
        visibility_ms: Millis,
        retry_delay_ms: Millis | None,
        time_limit: TimeLimit | None,
    ) -> Worker:
        """From a user's arguments."""
        check_handler(handler)
        retry_ms = None if retry_delay_ms is None else millis("retry_delay_ms", retry_delay_ms)
        concurrency = count("concurrency", concurrency, 1, CALL_MAX_ITEMS)
        visibility_ms = millis("visibility_ms", visibility_ms, 1)
        return cls(client, Schedule(topic), handler, concurrency, visibility_ms, retry_ms, time_limit)

    def __post_init__(self) -> None:
        #: A stop signal has come, so a KeyboardInterrupt in a handler is the second one.
        self.signalled = False
        self._pid = os.getpid()
        self._running: dict[asyncio.Task[None], Delivery] = {}
        #: The tasks that are in their handler.
        self._handling: set[asyncio.Task[Any]] = set()
        #: The tasks that are past their handler, each with the seconds that its ack or nack has left.
        self._settling: dict[asyncio.Task[Any], float] = {}
        #: Those that the last tick saw, and those that the tick before saw too.
        self._ticked: set[asyncio.Task[Any]] = set()
        self._acks = Acks()
        #: Polls that a job makes by itself. Each keeps its slot, even when the job is slow.
        self._job_polls = 0
        self._slow: set[asyncio.Task[Any]] = set()
        #: The failed ones that wait for a stop. They count as slow.
        self._doubting: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._grace_s = math.inf
        self._cancelled = self._has_warned_of_postpone = self._has_warned_of_delay = False
        self._ending: BaseException | None = None
        self._topics = self.schedule.names
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._rules: dict[str, Rules] = {}
        self._overrunning = self.time_limit.overrunning if self.time_limit else set()

    async def run(self, stop: asyncio.Event) -> BaseException | None:
        """Returns what a handler has ended the worker with. Raising a SystemExit would end the event loop too."""
        self._stop, self._floor, self._patient = stop, self.client._floor, self.client._patient()
        self._keepers = {topic: Keeper(self._patient, topic, self.visibility_ms) for topic in self._topics}
        keeping = [spawn(keeper.run()) for keeper in self._keepers.values()]
        self._stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._freed = asyncio.Event()
        #: Each job gets a copy of it, also one that is started by the job before.
        self._context = contextvars.copy_context()
        self._polls = Polls(
            self.client, self.schedule, self.visibility_ms, self._start, self._may_poll, self._freed.set, self._rules
        )
        fetching = spawn(self._fetch())
        asked = spawn(stop.wait())
        ends: list[asyncio.Future[Any]] = [fetching, asked, self._stopping]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            self._wind_down(_STOP_GRACE_S)
            await self._await_handlers()
        finally:
            self._cancel_handlers()
            polls: list[asyncio.Task[Any]] = [fetching, *self._polls.long_polls.values()]
            try:
                await asyncio.gather(*self._running, return_exceptions=True)
                await asyncio.wait(polls, timeout=_LAST_POLL_S)
                for poll in polls:
                    poll.cancel()
                await asyncio.gather(*self._running, return_exceptions=True)  # what the last poll has brought
            finally:
                helpers = [*keeping, *polls, asked, *self._lookups.values()]
                for helper in (*helpers, *self._overrunning):
                    helper.cancel()
                await asyncio.gather(*helpers, return_exceptions=True)
        for task in (fetching, *self._running):
            if self._ending is None and not task.cancelled():
                task.result()
        return self._ending

    async def _await_handlers(self) -> None:
        """A handler may never end, as when the stop signal has also killed the processes of its pool."""
        began = time.monotonic()
        while self._running and (await asyncio.wait(list(self._running), timeout=_STOP_REPORT_S))[1]:
            busy = [present(one) for task, one in self._running.items() if task in self._handling]
            if busy:
                records = ", ".join(f"{one.topic}/{one.lease[0]}@{one.lease[1]}" for one in busy[:_REPORTED_MAX])
                message = "stopping for %d s; handlers that still run: %d, for %s"
                log(logging.WARNING, message, time.monotonic() - began, len(busy), records)

    def _wind_down(self, grace_s: float) -> None:
        """From here on no handler starts, and no ack or nack takes longer than `grace_s`."""
        self._stopping.cancel()
        self._acks.close()
        self._grace_s = min(grace_s, self._grace_s)
        self._settling = {task: min(left_s, grace_s) for task, left_s in self._settling.items()}

    def _begin_settling(self, task: asyncio.Task[Any]) -> None:
        self._settling[task] = min(max(_SETTLE_S, self.client._give_up_s), self._grace_s)
        if self._timer is None:
            self._tick()

    def _tick(self) -> None:
        # Counts ticks and reads no clock: the time in which a handler blocks the event loop is no node's fault.
        for task, left_s in self._settling.items():
            self._settling[task] = left_s - _TICK_S
            if left_s <= 0:
                task.cancel()
        self._slow, self._ticked = (self._ticked & self._settling.keys()) | self._doubting, set(self._settling)
        for task in self._slow:
            self._floor.leave(task)
            self._freed.set()
        self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick) if self._settling else None

    def _cancel_handlers(self) -> None:
        self._cancelled = True
        self._wind_down(_CANCEL_GRACE_S)
        for task in self._handling:
            task.cancel()

    def _wanted(self) -> bool:
        return not self._stop.is_set() and not self._stopping.done()

    def _may_poll(self) -> bool:
        return self._wanted() and self._floor.taken is None

    def _may_carry(self, ack: Delivery) -> bool:
        return self._acks.takes(ack) and self._may_poll() and not self.signalled

    async def _fetch(self) -> None:
        try:
            await self._keep_busy()
        except NaradError as error:
            if self._handling:
                log(logging.WARNING, "stopping when the running jobs have ended: %s", error)
            raise
        finally:
            self._acks.close()

    async def _keep_busy(self) -> None:
        while self._wanted():
            for task in [task for task in self._running if task.done()]:
                del self._running[task]
                if not task.cancelled():
                    task.result()
            # A job can be both slow and queued, and leaves only one place.
            leaving = min(min(len(self._slow), _SLOW_MAX) + len(self._acks), len(self._settling))
            room = self.concurrency - len(self._running) - len(self._overrunning) + leaving
            room -= len(self._polls.long_polls) + self._job_polls
            if self._floor.taken is not None:
                self._acks.close()
                await asyncio.wait([self._floor.taken, self._stopping], return_when=asyncio.FIRST_COMPLETED)
            elif self.time_limit and len(self._overrunning) >= self.concurrency and not self._running:
                await self.time_limit.wait_for_slot()
            elif room <= 0:
                self._acks.is_open = len(self._topics) == 1  # else the next poll may be for another topic
                if len(self._slow) >= _SLOW_MAX:  # the next poll may be far off
                    self._acks.close()
                self._freed.clear()
                await self._freed.wait()
            else:
                with self._floor.polling():
                    await self._poll(room)

    def _start(self, topic: str, delivery: Delivery, has_slot: bool = True) -> asyncio.Task[None]:
        delivery.topic, may_run = topic, has_slot and self._floor.taken is None
        job = self._handle(delivery, self._keepers[topic].hold(delivery), may_run)
        task = self._context.run(spawn, job)
        self._running[task] = delivery
        self._floor.add(task)
        if may_run and delivery.alone:
            self._floor.take(task)
        return task

    async def _poll(self, room: int) -> None:
        topic = self._topics[0]
        try:
            if len(self._rules) < len(self._topics):
                return await self._look_up_next_topic()
            if len(self._topics) > 1:
                return await self._polls.fetch(room)
            if queued := self._acks.take():
                poll = self.client._ack_and_consume(topic, [done for done, _ in queued], room, self.visibility_ms)
                return await self._acks.carry(queued, poll, partial(self._start, topic))
            self._acks.close()
            got = await self.client.consume(topic, room, wait_ms=_POLL_MS, visibility_ms=self.visibility_ms)
            self._polls.report_outage(topic, None)
            for delivery in got:
                self._start(topic, delivery)
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            if self._stopping.done():
                return
            if not isinstance(error, NaradError) or error.code not in TRANSIENT:
                raise
            self._polls.report_outage(topic, error)
            self._acks.close()
            await asyncio.sleep(_OUTAGE_PAUSE_S)

    async def _look_up_next_topic(self) -> None:
        """All come before the first poll, since a busy topic would hide a misspelt later one."""
        topic = self._topics[len(self._rules)]
        self._rules[topic] = await self.client._rules(topic)
        if self._rules[topic].is_paused:
            log(logging.WARNING, "%s is paused; nothing comes until narad topic resume", topic)

    async def _call(self, delivery: Delivery) -> BaseException | None:
        """Returns what the handler raises, since a task that raises SystemExit would end the event loop."""
        task, error = asyncio.current_task(), None
        assert task is not None
        try:
            if not inspect.isawaitable(work := self.handler(delivery)):
                check_result(work, "", NeverRan)
                raise WrongHandler("the handler must be async; BlockingClient takes plain functions")
            if (result := await work) is not None:
                check_result(result, "the handler has returned a coroutine that never ran; await it")
        except BaseException as raised:
            if isinstance(raised, GeneratorExit) and asyncio.current_task(task.get_loop()) is not task:
                raise  # from the garbage collector, and not from the handler
            error = ungrouped(raised)
        if self._pid != os.getpid():
            exit_child(error)
        return error

    async def _handle(self, delivery: Delivery, hold: Hold, may_run: bool) -> None:
        task, error, poll = asyncio.current_task(), None, None
        assert task is not None
        try:
            if may_run and delivery.alone:
                try:
                    await self._floor.cleared(self._stopping)
                except asyncio.CancelledError:  # by `asyncio.run`, which ends all tasks
                    raise Unread from None
            if not may_run or hold.gone or not self._wanted():
                raise Unread
            self._handling.add(task)
            if self.borrower and self.concurrency == 1:
                keeper = self._keepers[delivery.topic]
                hold.streak = Streak(delivery, keeper, self.borrower, self._may_carry, self.visibility_ms)
            call = self._call(delivery)
            error = await (self.time_limit.run(call, hold, self._freed.set) if self.time_limit else call)
        except (Unread, asyncio.CancelledError) as raised:
            error = raised
        self._handling.discard(task)
        if streak := hold.streak:
            streak.end()
            hold.streak, delivery, hold = None, streak.delivery, streak.hold
            if poll := streak.last_poll:  # its handler has returned
                error = None
        if error is None:
            self._keepers[delivery.topic].release(delivery)
        self._begin_settling(task)
        was_cancelled = isinstance(error, asyncio.CancelledError)
        try:
            if poll:
                return await self._settle(delivery, hold, None, None, poll)
            if was_cancelled:
                await asyncio.sleep(0)  # `asyncio.run` cancels all tasks at once, and `run` may hear of it later
            try:
                if isinstance(error, (Postpone, Reject)) and await self._obey(delivery, hold, error):
                    return
                delay_ms = None if error is None else await self._failed(delivery, hold, error)
            except Unread as unread:
                shown = None if was_cancelled else error
                reason = "the worker was stopped" if shown is None else reason_of(shown)
                if not hold.gone:
                    hold.log(logging.WARNING, f"goes back uncounted because of the stop: {reason}", shown)
                delay_ms, error = 0, unread
            finally:
                self._keepers[delivery.topic].release(delivery)
            if hold.told and not hold.gone:
                hold.report_overdue()
                delay_ms = delay_ms or 0  # an ack might succeed, for work that the handler has dropped
            if not hold.gone:
                await self._settle(delivery, hold, delay_ms, error)
            if was_cancelled:
                hold.gone = True  # for a thread that the handler has left running
        finally:
            del self._settling[task]
            self._slow.discard(task)
            self._freed.set()

    async def _obey(self, delivery: Delivery, hold: Hold, wish: Postpone | Reject) -> bool:
        """Postpones or rejects the record. False if the node refuses a reject, so that a nack has to follow."""
        if is_of_killed_child(wish.__context__):
            await self._doubt(DOUBT_SIGNAL_MS)
        self._keepers[delivery.topic].release(delivery)
        reason = reason_of(wish)
        try:
            if isinstance(wish, Postpone):
                delay_ms = self._bounded(hold, wish.delay_ms)
                delay = timedelta(milliseconds=delay_ms)
                unsettled = await self._patient.postpone(delivery.topic, [delivery], delay)
            else:
                unsettled = await self._patient.reject(delivery.topic, [delivery], reason)
            if unsettled:
                raise unsettled[0][1]
        except asyncio.CancelledError:
            hold.leave_unsettled(_NO_ANSWER)
            raise
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            if isinstance(error, NaradError) and error.code not in LEASE_GONE:
                if isinstance(wish, Postpone):
                    if not hold.gone:
                        await self._hold_postponed(delivery, delay_ms, error)
                    return True
                hold.log(logging.ERROR, f"cannot be rejected ({reason}), so it is retried: {error}")
                return False
            hold.leave_unsettled(error)
        else:
            hold.settled()
            if isinstance(wish, Reject):
                hold.log(logging.WARNING, f"is rejected, and becomes a dead letter: {reason}")
        return True

    def _bounded(self, hold: Hold, delay_ms: int) -> int:
        """A handler's delay, as a node takes it."""
        if delay_ms > LEASE_MAX_MS and not self._has_warned_of_delay:
            self._has_warned_of_delay = True
            hold.log(logging.WARNING, "asks for a delay of more than 12h; such delays are shortened to 12h")
        return min(max(delay_ms, AT_ONCE_MS), LEASE_MAX_MS)

    async def _hold_postponed(self, delivery: Delivery, delay_ms: int, refusal: NaradError) -> None:
        """Keeps the lease and the slot for the delay, or until a stop. A nack with a delay would use up a delivery."""
        task, keeper = asyncio.current_task(), self._keepers[delivery.topic]
        assert task is not None
        if not self._has_warned_of_postpone:
            self._has_warned_of_postpone = True
            message = "the cluster refuses to postpone, so postponed jobs wait in this worker and keep their slots: %s"
            log(logging.WARNING, message, refusal)
        del self._settling[task]
        self._slow.discard(task)
        hold, end = keeper.hold(delivery), time.monotonic() + delay_ms / 1000
        with contextlib.suppress(asyncio.CancelledError):  # by `asyncio.run`, which ends all tasks
            while self._wanted() and not hold.gone and (left_s := end - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, _TICK_S))
        keeper.release(delivery)
        self._begin_settling(task)
        if not hold.gone:
            await self._settle(delivery, hold, 0, Unread())

    async def _failed(self, delivery: Delivery, hold: Hold, error: BaseException) -> int:
        """Logs how a handler has ended, and returns the delay for its nack. Raises `Unread` if a stop may be why."""
        if isinstance(error, Unread):
            return 0
        if isinstance(error, Abandoned):
            hold.leave_unsettled("the worker was interrupted while the handler ran")
            return 0
        if isinstance(error, asyncio.CancelledError) and self._cancelled:
            raise Unread
        if isinstance(error, Retry):
            return await self._retried(delivery, hold, error)
        ends = isinstance(error, WrongHandler) or asks_to_exit(error)
        was_wanted = self._wanted() and not self.signalled
        if ends:
            if self._ending is None:
                self._ending = error
            self._wind_down(_STOP_GRACE_S)
            if self.signalled and isinstance(error, KeyboardInterrupt):
                self._cancel_handlers()
        if not was_wanted:
            raise Unread
        first_ms = 0 if isinstance(error, WrongHandler) else self.retry_delay_ms
        delay_ms = doubled(first_ms, delivery)
        if not ends:
            await self._look_up_backoff(delivery.topic)
        is_last = self._is_last(delivery)
        by_topic = first_ms is None and (is_last or self._rules[delivery.topic].has_backoff)
        doubt_ms = 0 if ends else doubt_time_ms(error, delay_ms, is_last=is_last, by_topic=by_topic)
        if not ends:
            await self._doubt(doubt_ms)
        hold.log(logging.ERROR, _failure_line(delivery, error), error)
        return 0 if by_topic or isinstance(error, NeverRan) else max(delay_ms - doubt_ms, AT_ONCE_MS)

    async def _retried(self, delivery: Delivery, hold: Hold, retry: Retry) -> int:
        """The handler's wish holds in a stop, unless a dead letter would follow, or the signal is its reason."""
        if is_of_killed_child(retry.__context__):
            await self._doubt(DOUBT_SIGNAL_MS)
        else:
            await self._look_up_backoff(delivery.topic)
            if self._is_last(delivery):
                await self._doubt(DOUBT_LAST_MS)
        hold.log(logging.INFO, _failure_line(delivery, retry))
        if retry._names_delay or retry.delay_ms:
            return self._bounded(hold, retry.delay_ms)
        by_topic = self._is_last(delivery) or self._rules[delivery.topic].has_backoff
        return 0 if by_topic else doubled(self.retry_delay_ms, delivery)

    def _is_last(self, delivery: Delivery) -> bool:
        return 0 < self._rules[delivery.topic].max_deliveries <= delivery.deliveries

    async def _doubt(self, time_ms: int) -> None:
        """Raises `Unread` if a stop comes in this time. The job leaves its place meanwhile.

        After a killed child it leaves only when it is slow, or the next job would start before the signal is handled.
        """
        task = asyncio.current_task()
        assert task is not None
        if time_ms and self._wanted():
            if time_ms != DOUBT_SIGNAL_MS:
                self._doubting.add(task)
                self._slow.add(task)
                self._freed.set()
            try:
                await asyncio.wait([self._stopping], timeout=time_ms / 1000)
            finally:
                self._doubting.discard(task)
        if not self._wanted() or self.signalled:
            raise Unread

    async def _look_up_backoff(self, topic: str) -> None:
        """For each failure, since the setting can change. Failures at the same time share a call."""

        async def ask() -> None:
            with contextlib.suppress(NaradError, RuntimeError):  # the last answer stays, and the nack reports the error
                self._rules[topic] = await self.client._rules(topic)

        if topic not in self._lookups or self._lookups[topic].done():
            self._lookups[topic] = spawn(ask())
        await asyncio.wait([self._lookups[topic]], timeout=_LOOKUP_S)

    async def _ack(self, delivery: Delivery, poll: Begun | None) -> Unsettled:
        """`poll` already carries the ack. Without other slots to fill, the job polls by itself, to save a turn."""
        unsettled = None
        if not poll and self.concurrency == 1 and self._may_carry(delivery):
            poll = self.client._ack_and_consume(delivery.topic, [delivery], 1, self.visibility_ms)
        if poll:
            unsettled = await self._finish_poll(delivery, poll)
        elif carried := self._acks.add(delivery):
            self._freed.set()
            unsettled = await carried
        return await self._patient.ack(delivery.topic, [delivery]) if unsettled is None else unsettled

    async def _finish_poll(self, done: Delivery, poll: Begun) -> Unsettled | None:
        self._job_polls += 1
        try:
            results, deliveries = poll if isinstance(poll, tuple) else await poll
        finally:
            self._job_polls -= 1
        for delivery in deliveries:
            self._start(done.topic, delivery)
        return self._acks.result(done, results)

    async def _settle(
        self,
        delivery: Delivery,
        hold: Hold,
        delay_ms: int | None,
        raised: BaseException | None,
        poll: Begun | None = None,
    ) -> None:
        """Asks until the owner answers, or `_tick` cancels it."""
        try:
            if delay_ms is None:
                unsettled = await self._ack(delivery, poll)
            else:
                unread = isinstance(raised, (Unread, NeverRan))
                reason = "" if raised is None or unread else reason_of(raised)
                unsettled = await self._patient.nack(delivery.topic, [delivery], delay_ms, unread=unread, reason=reason)
        except asyncio.CancelledError:
            hold.leave_unsettled(_NO_ANSWER)
            raise
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            hold.leave_unsettled(error)
        else:
            if unsettled:
                hold.leave_unsettled(unsettled[0][1])
            else:
                hold.settled()
