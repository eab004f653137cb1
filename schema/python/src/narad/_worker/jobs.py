"""Holds a worker's jobs until their handlers end, and successes until their acks are sent.

The handlers' threads share the table with the event loop, so they can go from job to job by
themselves. A *plain success* is a handler that has returned within its time limit, and with no sign
of a lost lease. Any other outcome is left to the event loop.

A *prefetched* job was leased without a free slot, and is given back unless it starts by its
`start_by`. For other jobs, `start_by` is infinite.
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

#: How long a prefetched record may wait for a slot, so that it is given back within 50 ms.
_AHEAD_HOLD_S = 0.04


class JobTable:
    """A worker's ready, running and succeeded jobs, guarded by one lock."""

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
        #: The jobs that wait for a slot.
        self.ready: deque[Delivery] = deque()
        #: The jobs in the order of their starts. One that has failed stays until the event loop
        #: takes it.
        self.running: dict[LeaseState, Delivery] = {}
        #: The jobs whose acks have not been sent yet.
        self.succeeded: list[Delivery] = []
        #: The slots that failed jobs keep while they are being settled.
        self.settling_slots = 0
        #: Whether the only handler's thread is keeping its slot, to poll for the next job itself.
        self.is_polling = False

    def free_slots(self) -> int:
        """Returns how many more records could start at once.

        It can be negative while prefetched jobs are waiting.
        """
        with self._lock:
            return self.slots - len(self.running) - len(self.ready) - self.settling_slots - self.is_polling

    def track(self, topic: str, deliveries: list[Delivery]) -> None:
        """Sets the topic of these new deliveries, and has their leases extended from here on."""
        keeper = self._keepers[topic]
        for delivery in deliveries:
            delivery.topic = topic
            keeper.track(delivery)

    def add(self, deliveries: list[Delivery], free_slots: int) -> None:
        """Queues deliveries as ready.

        The first `free_slots` have a slot, and the others were prefetched.
        """
        start_by = time.monotonic() + _AHEAD_HOLD_S
        for delivery in deliveries[free_slots:]:
            delivery._lease_state.start_by = start_by

        with self._lock:
            self.ready.extend(deliveries)
            # If a poll ends with a retry, more may wait. Only free slots take retries, so
            # prefetching pauses.
            if deliveries[-1].deliveries > 1:
                self._window.note_retries()

    def take(self) -> Delivery | None:
        """Marks the first ready job as running and returns it, or None if it cannot start now."""
        with self._lock:
            if not self.ready:
                return None
            delivery = self.ready[0]
            lease_state = delivery._lease_state

            # Only a prefetched job can lack a slot, since the others were leased for free slots.
            was_prefetched = lease_state.start_by < math.inf
            if was_prefetched and len(self.running) + self.settling_slots >= self.slots:
                return None

            # The deadline is checked here too, since a handler may have blocked the event loop, and
            # with it the timer that gives records back.
            now = time.monotonic()
            if now >= lease_state.start_by or not self._may_start(delivery):
                return None

            lease_state.began_at = now
            self.running[lease_state] = delivery
            self.ready.popleft()
            return delivery

    def end(self, delivery: Delivery, *, has_returned: bool, may_poll: bool = False) -> bool:
        """Records that a handler has ended. A plain success queues its ack and returns True.

        `has_returned` is False if the handler has raised. Any job but a plain success stays among
        the running ones until `remove`. With `may_poll`, a success sets `is_polling` if no job is
        ready, and the caller then has to poll on its own thread.
        """
        lease_state = delivery._lease_state
        with self._lock:
            lease_state.ended_at = time.monotonic()
            if not has_returned:
                return False
            # A handler that `was_told` of a lost lease may have left its work undone.
            if lease_state.is_gone or lease_state.was_told or lease_state.is_timed_out:
                return False

            self._keepers[delivery.topic].release(delivery)  # the lease is no longer extended
            self._window.note_success(lease_state.began_at, lease_state.ended_at)
            self.is_polling = may_poll and not self.ready
            self.succeeded.append(delivery)
            del self.running[lease_state]
            return True

    def remove(self, delivery: Delivery) -> None:
        """Removes a job that `end` has left among the running ones."""
        with self._lock:
            del self.running[delivery._lease_state]

    def take_succeeded(self, is_wanted: Callable[[Delivery], bool] | None = None) -> list[Delivery]:
        """Removes and returns the jobs with unsent acks: all, or those that `is_wanted`."""
        with self._lock:
            taken = self.succeeded
            if is_wanted is None:
                self.succeeded = []
                return taken

            self.succeeded = [delivery for delivery in taken if not is_wanted(delivery)]
            return list(filter(is_wanted, taken))

    def take_unstartable(self) -> list[Delivery]:
        """Removes and returns the ready jobs that have waited too long, or may not start."""
        now = time.monotonic()
        with self._lock:
            kept: deque[Delivery] = deque()
            taken = []
            for delivery in self.ready:
                if now >= delivery._lease_state.start_by:
                    self._window.note_overdue()  # prefetching pauses
                    taken.append(delivery)
                elif self._may_start(delivery):
                    kept.append(delivery)
                else:
                    taken.append(delivery)

            self.ready = kept
            return taken

    def has_unstartable(self) -> bool:
        """Returns whether the next ready job has waited too long for a slot, or may not start."""
        with self._lock:
            if not self.ready:
                return False

            delivery = self.ready[0]
            is_overdue = time.monotonic() >= delivery._lease_state.start_by
            return is_overdue or not self._may_start(delivery)

    def oldest_success_at(self) -> float:
        """Returns when the oldest job with an unsent ack ended, or infinity if there is none."""
        with self._lock:
            return self.succeeded[0]._lease_state.ended_at if self.succeeded else math.inf

    def first_start_by(self) -> float:
        """Returns by when the next ready job has to start, or infinity if it has no deadline."""
        with self._lock:
            return self.ready[0]._lease_state.start_by if self.ready else math.inf

    def running_in_time(self) -> list[Delivery]:
        """Returns the running jobs, except those past the time limit, which may never end."""
        with self._lock:
            return [delivery for lease_state, delivery in self.running.items() if not lease_state.is_timed_out]

    def is_empty(self) -> bool:
        """Returns whether no job is ready, running or unacked, and no handler's thread polls.

        Handlers that are past the time limit, or were given up by `abandon`, do not count, since
        they may never end.
        """
        with self._lock:
            if self.ready or self.succeeded or self.is_polling:
                return False
            return all(lease_state.is_timed_out or lease_state.is_abandoned for lease_state in self.running)

    def are_all_overrunning(self) -> bool:
        """Returns whether every slot is held by a handler that is past the time limit."""
        with self._lock:
            return len(self.running) >= self.slots and all(lease_state.is_timed_out for lease_state in self.running)

    def abandon(self) -> list[Delivery]:
        """Gives up the handlers that still run, and returns their jobs.

        It is for a cancelled worker whose threads go on. Their jobs are neither acked nor nacked.
        Handlers that are past the time limit are left out, since their jobs have failed already.
        """
        abandoned = []
        with self._lock:
            for lease_state, delivery in self.running.items():
                if not lease_state.is_timed_out and not lease_state.ended_at:
                    lease_state.is_abandoned = True
                    lease_state.is_gone = True
                    abandoned.append(delivery)
        return abandoned

    def time_out(self, began_before: float) -> tuple[list[Delivery], float]:
        """Marks the running handlers that began before `began_before` as timed out.

        Returns the jobs that it has newly marked, and when the oldest handler that is still in time
        began. If there is no such handler, that is the present time.
        """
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
