"""Settles the jobs that have not plainly succeeded: failed, postponed, rejected or lost ones.

A failure may be caused by the worker's own stop, as when the stop signal also kills a handler's
child process. So a failure briefly waits for a stop. If one comes, the record is given back, and
its delivery does not count. The methods here say so by raising `Unread`, which `settle` catches.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from datetime import timedelta

from .._client.calls import Calls
from .._errors import LEASE_GONE, NaradError, Postpone, Reject, Retry, reason_of
from .._numbers import LEASE_MAX_MS
from .._records import Delivery
from .delays import AT_ONCE_MS, STOP_WAIT_LAST_MS, STOP_WAIT_SIGNAL_MS, backoff_delay_ms, stop_wait_ms
from .handlers import NeverRan, Unread, WrongHandler, asks_to_exit, is_from_killed_child
from .leases import LeaseKeeper, LeaseState
from .settings_cache import SettingsCache
from .settling import NO_ANSWER, SettleTasks, running_task, settle
from .stop import StopState

#: How long a failure waits to hear whether the topic has a backoff. It is enough to find another
#: node.
_LOOKUP_S = 2.0


def _failure_line(delivery: Delivery, error: BaseException) -> str:
    """Returns the log message for a failed job.

    It says nothing of a retry or a dead letter, since the job may have been cancelled.
    """
    return f"failed in delivery {delivery.deliveries}: {reason_of(error)}"


def _log_uncounted(lease_state: LeaseState, error: BaseException | None) -> None:
    """Logs that a job goes back uncounted because of the stop, unless its lease is gone anyway."""
    reason = "the worker was stopped" if error is None else reason_of(error)
    if not lease_state.is_gone:
        lease_state.log(logging.WARNING, f"goes back uncounted because of the stop: {reason}", error)


class OutcomeSettler:
    """Turns the way in which a handler has ended into a nack, a postpone or a reject.

    A topic's *keeper* extends a job's lease from `track` until `release`.
    """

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
        self._has_warned_of_delay = False

    async def settle(self, delivery: Delivery, error: BaseException | None) -> None:
        """Settles a job according to `error`, which its handler has raised.

        `error` is None if the handler has returned after the loss of its lease, `Unread` if it was
        never called, and `TimeLimitExceeded` if it has run too long.
        """
        lease_state = delivery._lease_state
        was_cancelled = isinstance(error, asyncio.CancelledError)
        # If the worker has cancelled the handler because its lease was ended, that is no failure.
        if was_cancelled and lease_state.is_interrupted:
            self._keepers[delivery.topic].release(delivery)
            return
        if was_cancelled:
            # `asyncio.run` cancels all tasks at once, and the worker's own task may hear of it
            # later. One turn of the event loop lets it, so that this counts as part of the stop.
            await asyncio.sleep(0)

        delay_ms = 0
        try:
            if isinstance(error, (Postpone, Reject)):
                needs_no_nack = await self._postpone_or_reject(delivery, lease_state, error)
                if needs_no_nack:
                    return
            if error is not None:
                delay_ms = await self._handle_failure(delivery, lease_state, error)
        except Unread as unread:
            _log_uncounted(lease_state, None if was_cancelled else error)
            error = unread
        finally:
            self._keepers[delivery.topic].release(delivery)

        # A handler that was told of a loss may have dropped its work. So its job is nacked even if
        # it has returned, since an ack might still succeed.
        if lease_state.was_told and not lease_state.is_gone:
            lease_state.report_overdue()
        if not lease_state.is_gone:
            await self._nack(delivery, delay_ms, error)
        if was_cancelled:
            # A thread that the cancelled handler has left running then sees `lease_lost`.
            lease_state.is_gone = True

    async def _nack(self, delivery: Delivery, delay_ms: int, raised: BaseException | None) -> None:
        """Nacks the delivery, with the reason and the trace of what its handler has raised.

        A `delay_ms` of 0 asks for the topic's backoff. After `Unread` or `NeverRan` the record
        comes again at once, and its delivery does not count.
        """
        unread = isinstance(raised, (Unread, NeverRan))
        failure = None if unread else raised
        reason = "" if failure is None else reason_of(failure)

        call = self._client.nack(delivery.topic, [delivery], delay_ms, unread=unread, reason=reason, detail=failure)
        await settle([delivery], call)

    async def _postpone_or_reject(
        self, delivery: Delivery, lease_state: LeaseState, request: Postpone | Reject
    ) -> bool:
        """Postpones or rejects the record, as its handler has asked.

        Returns False if the node refuses a reject, so that a nack has to follow, and else True.
        A request that a killed child process has caused first waits for a stop, and raises `Unread`
        if one comes.
        """
        if is_from_killed_child(request.__context__):
            await self._wait_for_stop(STOP_WAIT_SIGNAL_MS, keeps_slot=True)
        self._keepers[delivery.topic].release(delivery)
        reason = reason_of(request)

        try:
            if isinstance(request, Postpone):
                delay_ms = self._bounded_delay_ms(lease_state, request.delay_ms)
                delay = timedelta(milliseconds=delay_ms)
                unsettled = await self._client.postpone(delivery.topic, [delivery], delay)
            else:
                unsettled = await self._client.reject(delivery.topic, [delivery], reason, detail=request)
            if unsettled:
                _, refusal = unsettled[0]
                raise refusal
        except asyncio.CancelledError:
            lease_state.mark_unsettled(NO_ANSWER)
            raise
        except (NaradError, RuntimeError) as error:  # RuntimeError: the client is closed
            is_still_leased = isinstance(error, NaradError) and error.code not in LEASE_GONE
            if isinstance(request, Reject) and is_still_leased:
                lease_state.log(logging.ERROR, f"cannot be rejected ({reason}), so it is retried: {error}")
                return False

            lease_state.mark_unsettled(error)
            return True

        lease_state.mark_settled()
        if isinstance(request, Reject):
            lease_state.log(logging.WARNING, f"is rejected, and becomes a dead letter: {reason}")
        return True

    def _bounded_delay_ms(self, lease_state: LeaseState, delay_ms: int) -> int:
        """Returns a handler's delay within the bounds that a node takes.

        That is never 0, which would ask for the topic's backoff. Only the worker's first delay that
        is too long gets a warning.
        """
        if delay_ms > LEASE_MAX_MS and not self._has_warned_of_delay:
            self._has_warned_of_delay = True
            lease_state.log(logging.WARNING, "asks for a delay of more than 12h; such delays are shortened to 12h")
        return min(max(delay_ms, AT_ONCE_MS), LEASE_MAX_MS)

    async def _handle_failure(self, delivery: Delivery, lease_state: LeaseState, error: BaseException) -> int:
        """Logs a failure, and returns the delay for its nack, or 0 for the topic's backoff.

        It ends the worker if the handler is unusable or asks to exit. If a stop may have caused the
        failure, it logs nothing and raises `Unread`.
        """
        if isinstance(error, Unread):  # no handler was called, so there is no failure to log
            return 0
        if isinstance(error, asyncio.CancelledError) and self._stop.is_cancelled:
            raise Unread
        if isinstance(error, Retry):
            return await self._handle_retry(delivery, lease_state, error)
        if isinstance(error, WrongHandler) or asks_to_exit(error):
            return self._handle_fatal_failure(delivery, lease_state, error)
        if not self._stop.should_continue():
            raise Unread

        await self._refresh_settings(delivery.topic)
        delay_ms = backoff_delay_ms(self._retry_delay_ms, delivery)
        uses_topic_backoff = self._retry_delay_ms is None and self._does_topic_decide(delivery)

        is_last_delivery = self._is_last_delivery(delivery)
        wait_ms = stop_wait_ms(error, delay_ms, is_last=is_last_delivery, uses_topic_backoff=uses_topic_backoff)
        await self._wait_for_stop(wait_ms, keeps_slot=is_from_killed_child(error))

        lease_state.log(logging.ERROR, _failure_line(delivery, error), error)
        if uses_topic_backoff:
            return 0
        return max(delay_ms - wait_ms, AT_ONCE_MS)  # the wait for a stop was part of the delay

    def _handle_fatal_failure(self, delivery: Delivery, lease_state: LeaseState, error: BaseException) -> int:
        """Ends the worker with `error`, logs the failure, and returns the delay for its nack.

        It is for a handler that is unusable or asks to exit. It raises `Unread` if the worker was
        stopping already. It does not wait for a stop, since it begins one itself.
        """
        was_stopping = not self._stop.should_continue()
        self._end_worker(error)
        if was_stopping:
            raise Unread

        lease_state.log(logging.ERROR, _failure_line(delivery, error), error)
        if isinstance(error, NeverRan):  # the record goes back unread, which takes no delay
            return 0
        if isinstance(error, WrongHandler):  # the record is not at fault
            return AT_ONCE_MS
        if self._retry_delay_ms is None and self._does_topic_decide(delivery):
            return 0  # the topic's backoff or a dead letter follows
        return max(backoff_delay_ms(self._retry_delay_ms, delivery), AT_ONCE_MS)

    async def _handle_retry(self, delivery: Delivery, lease_state: LeaseState, retry: Retry) -> int:
        """Logs a `Retry`, and returns the delay for its nack, or 0 for the topic's backoff.

        A `Retry` is obeyed even during a stop. The exceptions are a last delivery, which would
        become a dead letter, and a `Retry` that was raised because of a killed child. Those raise
        `Unread` if a stop comes.
        """
        if is_from_killed_child(retry.__context__):
            await self._wait_for_stop(STOP_WAIT_SIGNAL_MS, keeps_slot=True)
        else:
            await self._refresh_settings(delivery.topic)
            if self._is_last_delivery(delivery):
                await self._wait_for_stop(STOP_WAIT_LAST_MS, keeps_slot=False)

        lease_state.log(logging.INFO, _failure_line(delivery, retry))
        # `_names_delay` covers a delay of 0, and `delay_ms` a subclass that sets only that.
        if retry._names_delay or retry.delay_ms:
            return self._bounded_delay_ms(lease_state, retry.delay_ms)
        if self._does_topic_decide(delivery):
            return 0  # the topic's backoff or a dead letter follows
        return backoff_delay_ms(self._retry_delay_ms, delivery)

    def _is_last_delivery(self, delivery: Delivery) -> bool:
        """Returns whether the record has used up the deliveries that its topic allows."""
        max_deliveries = self._settings_cache.known[delivery.topic].max_deliveries
        return 0 < max_deliveries <= delivery.deliveries

    def _does_topic_decide(self, delivery: Delivery) -> bool:
        """Returns whether a failure leads to the topic's own backoff, or to a dead letter."""
        return self._is_last_delivery(delivery) or self._settings_cache.known[delivery.topic].has_backoff

    async def _wait_for_stop(self, time_ms: int, *, keeps_slot: bool) -> None:
        """Waits up to `time_ms` for a stop of the worker, and raises `Unread` if there is one.

        The job frees its slot at once, or with `keeps_slot` only when its settling counts as slow,
        within about half a second. That is for a killed child process, where the next job must not
        start before the worker has handled the signal.
        """
        task = running_task()
        if time_ms and self._stop.should_continue():
            if not keeps_slot:
                self._settling.begin_stop_wait(task)
            try:
                await asyncio.wait([self._stop.begun], timeout=time_ms / 1000)
            finally:
                self._settling.end_stop_wait(task)
        if not self._stop.should_continue():
            raise Unread

    async def _refresh_settings(self, topic: str) -> None:
        """Looks up the topic's settings again, and waits briefly for the answer.

        The lookup is made for each failure, since the backoff can change.
        """
        await asyncio.wait([self._settings_cache.refresh(topic)], timeout=_LOOKUP_S)
