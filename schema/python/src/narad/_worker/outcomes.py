"""Settles a job that has not plainly succeeded: it has failed, is postponed or rejected, or has lost its lease."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping
from datetime import timedelta

from .._client.calls import Calls
from .._errors import LEASE_GONE, NaradError, Postpone, Reject, Retry, reason_of
from .._numbers import LEASE_MAX_MS
from .._process.green import log
from .._records import Delivery
from .delays import AT_ONCE_MS, STOP_WAIT_LAST_MS, STOP_WAIT_SIGNAL_MS, backoff_delay_ms, stop_wait_ms
from .handlers import NeverRan, Unread, WrongHandler, asks_to_exit, is_from_killed_child
from .leases import LeaseKeeper, LeaseState
from .settings_cache import SettingsCache
from .settling import NO_ANSWER, TICK_S, SettleTasks, running_task, settle
from .stop import StopState

#: How long a failure waits to hear whether the topic has a backoff: enough to find another node.
_LOOKUP_S = 2.0


def _failure_line(delivery: Delivery, error: BaseException) -> str:
    """It says nothing of a retry or a dead letter, since the job may have been cancelled."""
    return f"failed in delivery {delivery.deliveries}: {reason_of(error)}"


class OutcomeSettler:
    def __init__(
        self,
        client: Calls,
        keepers: Mapping[str, LeaseKeeper],
        settings_cache: SettingsCache,
        settling: SettleTasks,
        stop: StopState,
        end_worker: Callable[[BaseException], None],
        retry_delay_ms: int | None,
    ) -> None:
        self._client = client._with_endless_retries()
        self._keepers = keepers
        self._settings_cache = settings_cache
        self._settling = settling
        self._stop = stop
        self._end_worker = end_worker
        self._retry_delay_ms = retry_delay_ms
        self._has_warned_of_postpone = self._has_warned_of_delay = False

    async def settle(self, delivery: Delivery, error: BaseException | None) -> None:
        """`error` is None if the handler has returned after the loss of its lease."""
        lease_state = delivery._lease_state
        was_cancelled = isinstance(error, asyncio.CancelledError)
        if was_cancelled and lease_state.is_interrupted:  # the worker has caused this, so it is no failure
            return self._keepers[delivery.topic].release(delivery)
        if was_cancelled:
            await asyncio.sleep(0)  # `asyncio.run` cancels all tasks at once, and the worker may hear of it later

        try:
            if isinstance(error, (Postpone, Reject)) and await self._obey(delivery, lease_state, error):
                return
            delay_ms = 0 if error is None else await self._failed(delivery, lease_state, error)
        except Unread as unread:
            shown = None if was_cancelled else error
            reason = "the worker was stopped" if shown is None else reason_of(shown)
            if not lease_state.is_gone:
                lease_state.log(logging.WARNING, f"goes back uncounted because of the stop: {reason}", shown)
            delay_ms = 0
            error = unread
        finally:
            self._keepers[delivery.topic].release(delivery)

        # An ack might succeed, for work that the handler has dropped.
        if lease_state.was_told and not lease_state.is_gone:
            lease_state.report_overdue()
        if not lease_state.is_gone:
            await self._nack(delivery, delay_ms, error)
        if was_cancelled:
            lease_state.is_gone = True  # for a thread that the handler has left running

    async def _nack(self, delivery: Delivery, delay_ms: int, raised: BaseException | None) -> None:
        unread = isinstance(raised, (Unread, NeverRan))
        failure = None if unread else raised
        reason = "" if failure is None else reason_of(failure)

        call = self._client.nack(delivery.topic, [delivery], delay_ms, unread=unread, reason=reason, detail=failure)
        await settle([delivery], call)

    async def _obey(self, delivery: Delivery, lease_state: LeaseState, wish: Postpone | Reject) -> bool:
        """Postpones or rejects the record. False if the node refuses a reject, so that a nack has to follow."""
        if is_from_killed_child(wish.__context__):
            await self._doubt(STOP_WAIT_SIGNAL_MS)
        self._keepers[delivery.topic].release(delivery)
        reason = reason_of(wish)

        try:
            if isinstance(wish, Postpone):
                delay_ms = self._bounded(lease_state, wish.delay_ms)
                delay = timedelta(milliseconds=delay_ms)
                unsettled = await self._client.postpone(delivery.topic, [delivery], delay)
            else:
                unsettled = await self._client.reject(delivery.topic, [delivery], reason, detail=wish)
            if unsettled:
                raise unsettled[0][1]
        except asyncio.CancelledError:
            lease_state.mark_unsettled(NO_ANSWER)
            raise
        except (NaradError, RuntimeError) as error:  # the latter: the client is closed
            if isinstance(error, NaradError) and error.code not in LEASE_GONE:
                if isinstance(wish, Postpone):
                    if not lease_state.is_gone:
                        await self._hold_postponed(delivery, delay_ms, error)
                    return True
                lease_state.log(logging.ERROR, f"cannot be rejected ({reason}), so it is retried: {error}")
                return False
            lease_state.mark_unsettled(error)
        else:
            lease_state.mark_settled()
            if isinstance(wish, Reject):
                lease_state.log(logging.WARNING, f"is rejected, and becomes a dead letter: {reason}")
        return True

    def _bounded(self, lease_state: LeaseState, delay_ms: int) -> int:
        """A handler's delay, as a node takes it."""
        if delay_ms > LEASE_MAX_MS and not self._has_warned_of_delay:
            self._has_warned_of_delay = True
            lease_state.log(logging.WARNING, "asks for a delay of more than 12h; such delays are shortened to 12h")
        return min(max(delay_ms, AT_ONCE_MS), LEASE_MAX_MS)

    async def _hold_postponed(self, delivery: Delivery, delay_ms: int, refusal: NaradError) -> None:
        """Keeps the lease and the slot for the delay, or until a stop. A nack with a delay would use up a delivery."""
        task = running_task()
        keeper = self._keepers[delivery.topic]
        if not self._has_warned_of_postpone:
            self._has_warned_of_postpone = True
            message = "the cluster refuses to postpone, so postponed jobs wait in this worker and keep their slots: %s"
            log(logging.WARNING, message, refusal)

        self._settling.stop_clock(task)
        lease_state = keeper.track(delivery)
        end = time.monotonic() + delay_ms / 1000
        with contextlib.suppress(asyncio.CancelledError):  # by `asyncio.run`, which ends all tasks
            while self._stop.should_continue() and not lease_state.is_gone and (left_s := end - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, TICK_S))
        keeper.release(delivery)

        self._settling.start_clock(task)
        if not lease_state.is_gone:
            await self._nack(delivery, 0, Unread())

    async def _failed(self, delivery: Delivery, lease_state: LeaseState, error: BaseException) -> int:
        """Logs how a handler has ended, and returns the delay for its nack. Raises `Unread` if a stop may be why."""
        if isinstance(error, Unread):
            return 0
        if isinstance(error, asyncio.CancelledError) and self._stop.is_cancelled:
            raise Unread
        if isinstance(error, Retry):
            return await self._retried(delivery, lease_state, error)

        ends = isinstance(error, WrongHandler) or asks_to_exit(error)
        was_wanted = self._stop.should_continue()
        if ends:
            self._end_worker(error)
        if not was_wanted:
            raise Unread

        first_ms = 0 if isinstance(error, WrongHandler) else self._retry_delay_ms
        delay_ms = backoff_delay_ms(first_ms, delivery)
        if not ends:
            await self._look_up_backoff(delivery.topic)
        is_last = self._is_last(delivery)
        by_topic = first_ms is None and (is_last or self._settings_cache.known[delivery.topic].has_backoff)
        doubt_ms = 0 if ends else stop_wait_ms(error, delay_ms, is_last=is_last, by_topic=by_topic)
        if not ends:
            await self._doubt(doubt_ms)

        lease_state.log(logging.ERROR, _failure_line(delivery, error), error)
        return 0 if by_topic or isinstance(error, NeverRan) else max(delay_ms - doubt_ms, AT_ONCE_MS)

    async def _retried(self, delivery: Delivery, lease_state: LeaseState, retry: Retry) -> int:
        """The handler's wish holds in a stop, unless a dead letter would follow, or the signal is its reason."""
        if is_from_killed_child(retry.__context__):
            await self._doubt(STOP_WAIT_SIGNAL_MS)
        else:
            await self._look_up_backoff(delivery.topic)
            if self._is_last(delivery):
                await self._doubt(STOP_WAIT_LAST_MS)
        lease_state.log(logging.INFO, _failure_line(delivery, retry))
        if retry._names_delay or retry.delay_ms:
            return self._bounded(lease_state, retry.delay_ms)
        by_topic = self._is_last(delivery) or self._settings_cache.known[delivery.topic].has_backoff
        return 0 if by_topic else backoff_delay_ms(self._retry_delay_ms, delivery)

    def _is_last(self, delivery: Delivery) -> bool:
        return 0 < self._settings_cache.known[delivery.topic].max_deliveries <= delivery.deliveries

    async def _doubt(self, time_ms: int) -> None:
        """Raises `Unread` if a stop comes in this time. The job leaves its place meanwhile.

        After a killed child it leaves only when it is slow, or the next job would start before the signal is handled.
        """
        task = running_task()
        if time_ms and self._stop.should_continue():
            if time_ms != STOP_WAIT_SIGNAL_MS:
                self._settling.begin_stop_wait(task)
            try:
                await asyncio.wait([self._stop.begun], timeout=time_ms / 1000)
            finally:
                self._settling.end_stop_wait(task)
        if not self._stop.should_continue():
            raise Unread

    async def _look_up_backoff(self, topic: str) -> None:
        """For each failure, since the setting can change."""
        await asyncio.wait([self._settings_cache.refresh(topic)], timeout=_LOOKUP_S)
