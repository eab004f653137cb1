"""The tasks that settle a worker's leases: how long each may take, and when it frees its slots.

To *settle* a lease is to ack, nack, postpone or reject it. A task's *clock* counts down the time
that it has left, in *ticks* of `TICK_S`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from .._client.base import Unsettled
from .._connection.waiting import spawn
from .._errors import NaradError
from .._records import Delivery

#: How long an ack or nack is retried, unless `give_up_s` is more. It is longer than a node's
#: restart.
_SETTLE_S = 120.0
#: The most slow acks and nacks that free their slots for other records. Each keeps its record in
#: memory.
_SLOW_MAX = 1_024
#: The period of the one timer that all acks and nacks share. A timer for each would show in the
#: time of every record.
TICK_S = 0.25
NO_ANSWER = "its owner did not answer in time"

Task = asyncio.Task[Any]


def running_task() -> Task:
    """Returns the task that is running the caller."""
    task = asyncio.current_task()
    assert task is not None
    return task


async def settle(deliveries: list[Delivery], call: Awaitable[Unsettled]) -> None:
    """Awaits an ack or nack, marks each lease as settled or not, and logs failures.

    It has no retries or time limit of its own: the call's client retries until the partition's
    owner answers, or `SettleTasks` cancels the task.
    """
    errors: dict[object, object]
    try:
        errors = {delivery.lease: error for delivery, error in await call}
    except asyncio.CancelledError:
        for delivery in deliveries:
            delivery._lease_state.mark_unsettled(NO_ANSWER)
        raise
    except (NaradError, RuntimeError) as error:  # RuntimeError: the client is closed
        errors = {delivery.lease: error for delivery in deliveries}

    for delivery in deliveries:
        if errors and delivery.lease in errors:
            delivery._lease_state.mark_unsettled(errors[delivery.lease])
        else:
            delivery._lease_state.mark_settled()


class SettleTasks:
    """Keeps track of the running acks and nacks, and cancels those that take too long.

    A task that has run for a whole tick counts as *slow*, and then frees its slots. `on_change` is
    called whenever slots may have become free, and `on_fault` with any exception of a task.
    """

    def __init__(
        self, give_up_s: float, on_change: Callable[[], None], on_fault: Callable[[BaseException], None]
    ) -> None:
        self._limit_s = max(_SETTLE_S, give_up_s)
        self._on_change = on_change
        self._on_fault = on_fault
        #: A task for each job that has not plainly succeeded.
        self._outcomes: set[Task] = set()
        #: The tasks that ack or give back a batch, each with the number of its records.
        self._batches: dict[Task, int] = {}
        #: The time that is left to each task whose clock is running.
        self._left_s: dict[Task, float] = {}
        #: The tasks that were running at the last tick. At the next they count as slow.
        self._seen_at_last_tick: set[Task] = set()
        self._slow: set[Task] = set()
        #: The tasks of failed jobs that are waiting for a stop. They count as slow.
        self._waiting_for_stop: set[Task] = set()
        self._timer: asyncio.TimerHandle | None = None
        #: The most time that any task gets. It is infinite until the worker stops.
        self._grace_s = math.inf

    def tasks(self) -> set[Task]:
        """Returns all tasks that are settling leases, including polls that carry acks."""
        return {*self._outcomes, *self._batches, *self._left_s}

    def are_all_slow(self) -> bool:
        """Returns whether every task has become slow, which is also true if there is none."""
        return self.tasks() <= self._slow

    def occupied_slots(self) -> int:
        """Returns how many slots are kept by jobs that are being settled, other than by an ack.

        Slow ones keep none, but only up to `_SLOW_MAX`, since each keeps its record in memory.
        """
        if not self._outcomes:
            return 0

        slow = len(self._slow & self._outcomes)
        return len(self._outcomes) - min(slow, _SLOW_MAX)

    def records_under_way(self) -> int:
        """Returns how many records are being acked or given back in batches, and not by a poll.

        Slow ones do not count, but only up to `_SLOW_MAX`, since each stays in memory.
        """
        if not self._batches:
            return 0

        slow = sum(records for task, records in self._batches.items() if task in self._slow)
        return sum(self._batches.values()) - min(slow, _SLOW_MAX)

    def add_outcome(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work`, which settles one job that has not plainly succeeded."""
        self._outcomes.add(self._spawn(work))

    def add_batch(self, work: Coroutine[Any, Any, None], records: int) -> Task:
        """Runs `work`, which acks or gives back so many records, and returns its task."""
        task = self._spawn(work)
        self._batches[task] = records
        return task

    def _spawn(self, work: Coroutine[Any, Any, None]) -> Task:
        """Creates a task with a running clock, which is forgotten when it ends."""
        task = spawn(work)
        task.add_done_callback(self._remove)
        self.start_clock(task)
        return task

    def _remove(self, task: Task) -> None:
        """Forgets a task that has ended, reports its exception, and tells the worker."""
        self._outcomes.discard(task)
        self._batches.pop(task, None)
        self.stop_clock(task)

        fault = None if task.cancelled() else task.exception()
        if fault:
            self._on_fault(fault)
        self._on_change()

    def start_clock(self, task: Task, *, ends_by_itself: bool = False) -> None:
        """Has the task cancelled when its time is over.

        A task that `ends_by_itself` is limited only by the grace period of a stop.
        """
        limit_s = math.inf if ends_by_itself else self._limit_s
        self._left_s[task] = min(limit_s, self._grace_s)

        if self._timer is None:  # the timer's start counts as a tick
            self._seen_at_last_tick = set(self._left_s)
            self._timer = task.get_loop().call_later(TICK_S, self._tick)

    def stop_clock(self, task: Task) -> None:
        """Lets the task run without a time limit. It then does not count as slow."""
        self._left_s.pop(task, None)
        self._seen_at_last_tick.discard(task)
        self._slow.discard(task)

    def shorten(self, grace_s: float) -> None:
        """Limits the time of all present and future tasks to `grace_s`, for the worker's stop."""
        self._grace_s = min(grace_s, self._grace_s)
        self._left_s = {task: min(left_s, grace_s) for task, left_s in self._left_s.items()}

    def begin_stop_wait(self, task: Task) -> None:
        """Counts a task as slow while it waits for a stop, which frees its slot at once."""
        self._waiting_for_stop.add(task)
        self._slow.add(task)
        self._on_change()

    def end_stop_wait(self, task: Task) -> None:
        """Records that the task no longer waits for a stop. The next tick sees if it is slow."""
        self._waiting_for_stop.discard(task)

    def _tick(self) -> None:
        """Cancels the tasks whose time is over, and works out which are slow.

        It counts ticks and reads no clock, since the time in which a handler blocks the event loop
        is no node's fault.
        """
        for task, left_s in self._left_s.items():
            self._left_s[task] = left_s - TICK_S
            if left_s <= 0:
                task.cancel()

        self._slow = self._seen_at_last_tick | self._waiting_for_stop
        self._seen_at_last_tick = set(self._left_s)

        if self._left_s:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        else:
            self._timer = None
        self._on_change()
