"""The tasks that settle a worker's leases: how long each may take, and when it leaves its slots to other records."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from .._client.base import Unsettled
from .._connection.waiting import spawn
from .._errors import NaradError
from .._records import Delivery

#: How long an ack or nack is repeated, unless `give_up_s` is more: longer than a restart takes.
_SETTLE_S = 120.0
#: Slow acks and nacks that leave their handler's place to other records. Each keeps its record in memory.
_SLOW_MAX = 1_024
#: Acks and nacks share one timer, since a timer for each would show in the time of every record.
TICK_S = 0.25
NO_ANSWER = "its owner did not answer in time"

Task = asyncio.Task[Any]


def running_task() -> Task:
    task = asyncio.current_task()
    assert task is not None
    return task


async def settle(deliveries: list[Delivery], call: Awaitable[Unsettled]) -> None:
    """Waits until the owner answers, or the time is over. Logs each lease that is not settled."""
    errors: dict[object, object]
    try:
        errors = {delivery.lease: error for delivery, error in await call}
    except asyncio.CancelledError:
        for delivery in deliveries:
            delivery._lease_state.mark_unsettled(NO_ANSWER)
        raise
    except (NaradError, RuntimeError) as error:  # the latter: the client is closed
        errors = {delivery.lease: error for delivery in deliveries}

    for delivery in deliveries:
        if errors and delivery.lease in errors:
            delivery._lease_state.mark_unsettled(errors[delivery.lease])
        else:
            delivery._lease_state.mark_settled()


class SettleTasks:
    def __init__(
        self, give_up_s: float, on_change: Callable[[], None], on_fault: Callable[[BaseException], None]
    ) -> None:
        self._patience_s = max(_SETTLE_S, give_up_s)
        self._on_change = on_change
        self._on_fault = on_fault
        #: One for each job that has not plainly succeeded.
        self._outcomes: set[Task] = set()
        #: Acks and returns, each with the number of its records.
        self._batches: dict[Task, int] = {}
        self._left_s: dict[Task, float] = {}
        #: Those that the last tick saw, and those that the tick before saw too.
        self._ticked: set[Task] = set()
        self._slow: set[Task] = set()
        #: The failed ones that wait for a stop. They count as slow.
        self._doubting: set[Task] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._grace_s = math.inf

    def tasks(self) -> set[Task]:
        return {*self._outcomes, *self._batches, *self._left_s}

    def are_all_slow(self) -> bool:
        return self.tasks() <= self._slow

    def occupied_slots(self) -> int:
        if not self._outcomes:
            return 0
        return len(self._outcomes) - min(len(self._slow & self._outcomes), _SLOW_MAX)

    def records_under_way(self) -> int:
        """Those of the batches, apart from as many slow ones as may pile up."""
        if not self._batches:
            return 0
        slow = sum(records for task, records in self._batches.items() if task in self._slow)
        return sum(self._batches.values()) - min(slow, _SLOW_MAX)

    def add_outcome(self, work: Coroutine[Any, Any, None]) -> None:
        self._outcomes.add(self._spawn(work))

    def add_batch(self, work: Coroutine[Any, Any, None], records: int) -> Task:
        task = self._spawn(work)
        self._batches[task] = records
        return task

    def _spawn(self, work: Coroutine[Any, Any, None]) -> Task:
        task = spawn(work)
        task.add_done_callback(self._remove)
        self.start_clock(task)
        return task

    def _remove(self, task: Task) -> None:
        self._outcomes.discard(task)
        self._batches.pop(task, None)
        self.stop_clock(task)
        if not task.cancelled() and (fault := task.exception()):
            self._on_fault(fault)
        self._on_change()

    def start_clock(self, task: Task, *, ends_by_itself: bool = False) -> None:
        """The task is cancelled when its time is over. One that ends by itself has only that of a stop."""
        self._left_s[task] = min(math.inf if ends_by_itself else self._patience_s, self._grace_s)
        if self._timer is None:
            self._ticked = set(self._left_s)
            self._timer = task.get_loop().call_later(TICK_S, self._tick)

    def stop_clock(self, task: Task) -> None:
        self._left_s.pop(task, None)
        self._ticked.discard(task)
        self._slow.discard(task)

    def shorten(self, grace_s: float) -> None:
        self._grace_s = min(grace_s, self._grace_s)
        self._left_s = {task: min(left_s, grace_s) for task, left_s in self._left_s.items()}

    def begin_stop_wait(self, task: Task) -> None:
        self._doubting.add(task)
        self._slow.add(task)
        self._on_change()

    def end_stop_wait(self, task: Task) -> None:
        self._doubting.discard(task)

    def _tick(self) -> None:
        # Counts ticks and reads no clock: the time in which a handler blocks the event loop is no node's fault.
        for task, left_s in self._left_s.items():
            self._left_s[task] = left_s - TICK_S
            if left_s <= 0:
                task.cancel()

        self._slow = self._ticked | self._doubting
        self._ticked = set(self._left_s)
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick) if self._left_s else None
        self._on_change()
