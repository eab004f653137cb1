"""A worker's jobs from their arrival until their handlers end, and the successes until their acks leave.

Handlers' threads share it with the event loop, and so go from job to job by themselves. All that is
not a plain success is left to the event loop.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping

from .._process.green import native_lock
from .._records import Delivery
from .leases import LeaseKeeper, LeaseState
from .window import PrefetchWindow

#: How long a record that was fetched ahead waits for a slot, so that it is back within 50 ms.
_AHEAD_HOLD_S = 0.04


class JobTable:
    def __init__(
        self,
        slots: int,
        window: PrefetchWindow,
        keepers: Mapping[str, LeaseKeeper],
        may_start: Callable[[Delivery], bool],
    ) -> None:
        self.slots = slots
        self._window = window
        self._keepers = keepers
        self._may_start = may_start
        self._lock = native_lock()
        self.ready: deque[Delivery] = deque()
        #: In the order of their starts. A job that has failed stays until the event loop takes it.
        self.running: dict[LeaseState, Delivery] = {}
        self.succeeded: list[Delivery] = []
        #: The slots of failed jobs that are being settled.
        self.settling_slots = 0
        #: The only handler's thread keeps its slot, to poll for the next job by itself.
        self.is_polling = False

    def free_slots(self) -> int:
        with self._lock:
            return self.slots - len(self.running) - len(self.ready) - self.settling_slots - self.is_polling

    def track(self, topic: str, deliveries: list[Delivery]) -> None:
        """From here on their leases are extended."""
        keeper = self._keepers[topic]
        for delivery in deliveries:
            delivery.topic = topic
            keeper.track(delivery)

    def add(self, deliveries: list[Delivery], free_slots: int) -> None:
        """The first `room` have a slot. The others were fetched ahead."""
        start_by = time.monotonic() + _AHEAD_HOLD_S
        for delivery in deliveries[free_slots:]:
            delivery._lease_state.start_by = start_by

        with self._lock:
            self.ready.extend(deliveries)
            if deliveries[-1].deliveries > 1:
                self._window.note_retries()

    def take(self) -> Delivery | None:
        """The next job, if it may start now."""
        with self._lock:
            if not self.ready:
                return None
            delivery = self.ready[0]
            lease_state = delivery._lease_state

            # A handler may have blocked the event loop, and with it the timer that gives records back.
            now = time.monotonic()
            is_full = len(self.running) + self.settling_slots >= self.slots
            if (
                (is_full and lease_state.start_by < math.inf)
                or now >= lease_state.start_by
                or not self._may_start(delivery)
            ):
                return None

            lease_state.began_at = now
            self.running[lease_state] = delivery
            self.ready.popleft()
            return delivery

    def end(self, delivery: Delivery, has_returned: bool, may_poll: bool = False) -> bool:
        """Whether its ack is queued. If not, the job stays until `remove`."""
        lease_state = delivery._lease_state
        with self._lock:
            lease_state.ended_at = time.monotonic()
            if not has_returned or lease_state.is_gone or lease_state.was_told or lease_state.is_timed_out:
                return False

            self._keepers[delivery.topic].release(delivery)
            self._window.note_success(lease_state.began_at, lease_state.ended_at)
            self.is_polling = may_poll and not self.ready
            self.succeeded.append(delivery)
            del self.running[lease_state]
            return True

    def remove(self, delivery: Delivery) -> None:
        with self._lock:
            del self.running[delivery._lease_state]

    def take_succeeded(self, is_wanted: Callable[[Delivery], bool] | None = None) -> list[Delivery]:
        with self._lock:
            taken = self.succeeded
            if is_wanted is None:
                self.succeeded = []
                return taken

            self.succeeded = [delivery for delivery in taken if not is_wanted(delivery)]
            return list(filter(is_wanted, taken))

    def take_unstartable(self) -> list[Delivery]:
        """The records that are overdue, or may not start."""
        now = time.monotonic()
        with self._lock:
            kept: deque[Delivery] = deque()
            taken = []
            for delivery in self.ready:
                if now >= delivery._lease_state.start_by:
                    self._window.note_overdue()
                    taken.append(delivery)
                elif self._may_start(delivery):
                    kept.append(delivery)
                else:
                    taken.append(delivery)

            self.ready = kept
            return taken

    def has_unstartable(self) -> bool:
        """Whether `take_back` has something to do."""
        with self._lock:
            if not self.ready:
                return False
            return time.monotonic() >= self.ready[0]._lease_state.start_by or not self._may_start(self.ready[0])

    def oldest_success_at(self) -> float:
        """When the oldest success ended whose ack has not left."""
        with self._lock:
            return self.succeeded[0]._lease_state.ended_at if self.succeeded else math.inf

    def first_start_by(self) -> float:
        with self._lock:
            return self.ready[0]._lease_state.start_by if self.ready else math.inf

    def running_in_time(self) -> list[Delivery]:
        """The running jobs, apart from those that are past the time limit and may never end."""
        with self._lock:
            return [delivery for lease_state, delivery in self.running.items() if not lease_state.is_timed_out]

    def is_empty(self) -> bool:
        """Handlers that are past the time limit or abandoned do not count, since they may never end."""
        with self._lock:
            is_running = any(
                not lease_state.is_timed_out and not lease_state.is_abandoned for lease_state in self.running
            )
            return not (is_running or self.ready or self.succeeded or self.is_polling)

    def are_all_overrunning(self) -> bool:
        with self._lock:
            return len(self.running) >= self.slots and all(lease_state.is_timed_out for lease_state in self.running)

    def abandon(self) -> list[Delivery]:
        """Marks the handlers that still run, so that their ends are ignored."""
        with self._lock:
            left = [
                delivery
                for lease_state, delivery in self.running.items()
                if not lease_state.is_timed_out and not lease_state.ended_at
            ]
            for delivery in left:
                delivery._lease_state.is_abandoned = delivery._lease_state.is_gone = True
            return left

    def time_out(self, began_before: float) -> tuple[list[Delivery], float]:
        """Marks the handlers that have run since then. Also returns the next start among the others."""
        late: list[Delivery] = []
        with self._lock:
            for lease_state, delivery in self.running.items():
                if lease_state.is_timed_out or lease_state.ended_at:
                    continue
                if lease_state.began_at > began_before:
                    return late, lease_state.began_at
                lease_state.is_timed_out = True
                late.append(delivery)
        return late, time.monotonic()
