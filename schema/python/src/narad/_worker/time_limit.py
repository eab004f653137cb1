"""A worker's time limit for its handlers. One timer serves all, since one for each would show in every job's time."""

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

#: A worker whose slots are all held past the limit waits so many limits for one, since a handler may only be slow.
_HUNG_LIMITS = 10
#: The most that it waits, since no job runs meanwhile.
_HUNG_MAX_S = 60.0
#: The shortest time between two looks, so that a tiny limit makes no busy loop.
_LOOK_MIN_S = 0.001


class TimeLimit:
    def __init__(self, limit: timedelta) -> None:
        if duration("time_limit", limit) <= timedelta(0):
            raise WrongArgument(f"time_limit must be a timedelta above zero, or None, not {limit!r}")
        self._limit_s = limit.total_seconds()
        self._reason = f"ran longer than {format_duration(limit)}"

    async def watch(self, jobs: JobTable, on_overrun: Callable[[Delivery], None]) -> None:
        while True:
            late, next_began = jobs.time_out(time.monotonic() - self._limit_s)
            for delivery in late:
                on_overrun(delivery)

            await asyncio.sleep(max(next_began + self._limit_s - time.monotonic(), _LOOK_MIN_S))

    async def interrupt(self, delivery: Delivery, runner: Runner) -> TimeLimitExceeded:
        """The job's failure. A handler that goes on keeps its slot."""
        error = TimeLimitExceeded(self._reason)
        error.__cause__ = await runner.interrupt(delivery)  # the log then shows where the handler hung

        if not delivery._lease_state.ended_at:
            message = "is past its time limit, but its handler cannot be stopped, and keeps its slot until it ends"
            delivery._lease_state.log(logging.WARNING, message)
        return error

    def report_if_missed(self, lease_state: LeaseState) -> None:
        """For a handler on the event loop, when it has ended."""
        if time.monotonic() - lease_state.began_at > self._limit_s + CLEANUP_S and not lease_state.is_timed_out:
            lease_state.log(logging.WARNING, "ran past its time limit, since the event loop was blocked")

    async def wait_for_slot(self, changed: asyncio.Event, is_hung: Callable[[], bool]) -> None:
        """For a worker whose slots are all overrunning. Only a new process gets rid of handlers that hang."""

        async def wait() -> None:
            while is_hung():
                changed.clear()
                await changed.wait()

        try:
            await with_timeout(min(_HUNG_LIMITS * self._limit_s, _HUNG_MAX_S), wait())
        except asyncio.TimeoutError:
            message = "every slot is held by a handler that is past its time limit and cannot be stopped"
            hint = "restart the process, and give the handler's calls timeouts"
            raise NaradError("refused", message, hint, detail="handlers_hung") from None
