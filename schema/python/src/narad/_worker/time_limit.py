"""A worker's time limit for its handlers.

One timer serves all handlers, since a timer for each would show in the time of every job.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from datetime import timedelta

from .._connection.waiting import with_timeout
from .._errors import NaradError, TimeLimitExceeded
from .._numbers import WrongArgument, duration, format_duration
from .._records import Delivery
from .jobs import JobTable
from .leases import LeaseState
from .runner import CLEANUP_S, Runner

#: When all slots are held past the limit, the worker waits this many limits for one to come free,
#: since a handler may only be slow.
_HUNG_LIMITS = 10
#: The longest such wait, since no job runs meanwhile.
_HUNG_MAX_S = 60.0
#: The shortest time between two checks, so that a tiny limit makes no busy loop.
_CHECK_MIN_S = 0.001


class TimeLimit:
    """Finds the handlers that run longer than a limit, and tries to stop them."""

    def __init__(self, limit: timedelta) -> None:
        if duration("time_limit", limit) <= timedelta(0):
            raise WrongArgument(f"time_limit must be a timedelta above zero, or None, not {limit!r}")
        self._limit_s = limit.total_seconds()
        self._reason = f"ran longer than {format_duration(limit)}"

    async def watch(self, jobs: JobTable, on_overrun: Callable[[Delivery], None]) -> None:
        """Calls `on_overrun` once for each job that passes the limit, until it is cancelled."""
        while True:
            late, oldest_began_at = jobs.time_out(time.monotonic() - self._limit_s)
            for delivery in late:
                on_overrun(delivery)

            left_s = oldest_began_at + self._limit_s - time.monotonic()
            await asyncio.sleep(max(left_s, _CHECK_MIN_S))

    async def interrupt(self, delivery: Delivery, runner: Runner) -> TimeLimitExceeded:
        """Tries to stop a handler that is past the limit, and returns the failure for its job.

        A handler that goes on keeps its slot.
        """
        error = TimeLimitExceeded(self._reason)
        # With the handler's own exception as the cause, the log shows where the handler hung.
        error.__cause__ = await runner.interrupt(delivery)

        if not delivery._lease_state.ended_at:
            message = "is past its time limit, but its handler cannot be stopped, and keeps its slot until it ends"
            delivery._lease_state.log(logging.WARNING, message)
        return error

    def report_if_missed(self, lease_state: LeaseState) -> None:
        """Warns if a handler has run past the limit while the event loop was blocked."""
        ran_s = time.monotonic() - lease_state.began_at
        if ran_s > self._limit_s + CLEANUP_S and not lease_state.is_timed_out:
            lease_state.log(logging.WARNING, "ran past its time limit, since the event loop was blocked")

    async def wait_for_slot(self, changed: asyncio.Event, is_hung: Callable[[], bool]) -> None:
        """Waits while all slots are held past the limit, and raises if that lasts too long.

        The error ends the worker, since only a new process gets rid of handlers that hang.
        """
        wait_s = min(_HUNG_LIMITS * self._limit_s, _HUNG_MAX_S)
        try:
            await with_timeout(wait_s, _wait_while(is_hung, changed))
        except asyncio.TimeoutError:
            message = "every slot is held by a handler that is past its time limit and cannot be stopped"
            hint = "restart the process, and give the handler's calls timeouts"
            raise NaradError("refused", message, hint, detail="handlers_hung") from None


async def _wait_while(condition: Callable[[], bool], changed: asyncio.Event) -> None:
    """Returns once `condition` is false. It checks again each time that `changed` is set."""
    while condition():
        changed.clear()
        await changed.wait()
