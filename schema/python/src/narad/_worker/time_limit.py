"""A worker's time limit for its handlers."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any

from .._connection.waiting import spawn
from .._errors import NaradError, TimeLimitExceeded
from .._numbers import WrongArgument, duration, format_duration
from .leases import Hold

#: How long a cancelled handler may clean up before its record goes back.
_CLEANUP_S = 1.0
#: A worker whose slots are all held past the limit waits so many limits for one, since a handler may only be slow.
_HUNG_LIMITS = 10
#: The most that it waits, since no job runs meanwhile.
_HUNG_MAX_S = 60.0


class TimeLimit:
    def __init__(self, limit: timedelta, *, can_cancel: bool) -> None:
        if duration("time_limit", limit) <= timedelta(0):
            raise WrongArgument(f"time_limit must be a timedelta above zero, or None, not {limit!r}")
        self._limit_s = limit.total_seconds()
        self._reason = f"ran longer than {format_duration(limit)}"
        self._can_cancel = can_cancel
        #: Handlers that run on after the limit. Each keeps its slot.
        self.overrunning: set[asyncio.Task[Any]] = set()

    async def wait_for_slot(self) -> None:
        """For a worker whose slots are all overrunning. Only a new process gets rid of handlers that hang."""
        patience_s = min(_HUNG_LIMITS * self._limit_s, _HUNG_MAX_S)
        ended, _ = await asyncio.wait(self.overrunning, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
        self.overrunning -= ended
        if not ended:
            message = "every slot is held by a handler that is past its time limit and cannot be stopped"
            hint = "restart the process, and give the handler's calls timeouts"
            raise NaradError("refused", message, hint, detail="handlers_hung")

    async def run(
        self, call: Coroutine[Any, Any, BaseException | None], hold: Hold, on_free_slot: Callable[[], None]
    ) -> BaseException | None:
        """Returns the handler's error. The handler gets a task of its own, since it may ignore a cancellation."""
        began, handler = time.monotonic(), spawn(call)
        try:
            await asyncio.wait([handler], timeout=self._limit_s)
            if (streak := hold.streak) and not handler.done():  # the limit is that of its present job
                streak.end()
                hold = streak.hold
                await asyncio.wait([handler], timeout=streak.began + self._limit_s - time.monotonic())
        except asyncio.CancelledError:
            handler.cancel()
            return await handler
        if handler.done():
            if self._can_cancel and time.monotonic() - began > self._limit_s + _CLEANUP_S:
                hold.log(logging.WARNING, "ran past its time limit, since the event loop was blocked")
            return handler.result()
        hold.timed_out = True
        if self._can_cancel:
            handler.cancel()
            await asyncio.wait([handler], timeout=_CLEANUP_S)
        if not handler.done():
            message = "is past its time limit, but its handler cannot be stopped, and keeps its slot until it ends"
            hold.log(logging.WARNING, message)
            self.overrunning.add(handler)
            handler.add_done_callback(self.overrunning.discard)
            handler.add_done_callback(lambda _: on_free_slot())
        error = TimeLimitExceeded(self._reason)
        if handler.done() and not handler.cancelled():
            error.__cause__ = handler.result()  # the log then shows where the handler hung
        return error
