"""Decides how many records a worker prefetches beyond its slots, as Rust's `Window` does.

The window is the number of jobs that the worker has lately finished in 10 ms. This module reads no
clock.
"""

from __future__ import annotations

#: The most records that a node gives ahead.
AHEAD_MAX = 256
#: How much work a window holds.
_WORK_S = 0.01
#: The busy time over which the rate of jobs is measured.
_MEMORY_S = 0.1
#: How many jobs must succeed before a window opens, since a few quick ones prove little.
_PROOF_JOBS = 32
#: How many polls go without a window after retries have queued up. Only free slots take retries,
#: and a node asks another owner in every eighth poll.
_RETRY_POLLS = 64


class PrefetchWindow:
    """Measures how fast a worker finishes jobs, and sizes its prefetching by that."""

    def __init__(self, slots: int, max_size: int) -> None:
        self._slots = slots
        self._max_size = max_size
        #: The bound of the window. It grows by one with each job, so the window doubles with each
        #: poll. A negative value keeps the window closed for that many jobs.
        self._credit = -_PROOF_JOBS
        #: How many jobs have succeeded lately. Older ones fade out.
        self._jobs = 0.0
        #: The time in which at least one of those jobs ran.
        self._busy_s = 0.0
        self._last_end_s = 0.0

    def size(self) -> int:
        """Returns how many records to ask for beyond the free slots."""
        busy_s = self._busy_s or 1e-9  # avoids a division by zero
        jobs_per_window = self._jobs * _WORK_S / busy_s

        # Below this rate a job takes over 20 ms, beside which a round trip hardly counts.
        if jobs_per_window < self._slots / 2:
            return 0
        if self._credit <= 0:
            return 0
        return min(int(jobs_per_window), self._credit)

    def note_success(self, began_s: float, ended_s: float) -> None:
        """Counts a successful job towards the measured rate, and raises the window's bound."""
        if self._credit < self._max_size:
            self._credit += 1

        # Time in which several jobs ran is counted once.
        busy_since_s = began_s if began_s > self._last_end_s else self._last_end_s
        self._jobs += 1
        self._busy_s += ended_s - busy_since_s
        self._last_end_s = ended_s

        # Scaling both down keeps the rate, and lets older jobs fade out.
        if self._busy_s > _MEMORY_S:
            self._jobs *= _MEMORY_S / self._busy_s
            self._busy_s = _MEMORY_S

    def note_overdue(self) -> None:
        """Closes the window and forgets the rate, after prefetched records found no slot."""
        self._credit = min(self._credit, -_PROOF_JOBS)
        self._jobs = 0.0
        self._busy_s = 0.0

    def note_retries(self) -> None:
        """Closes the window for a while, since a poll brought a retry and more may wait."""
        self._credit = -_RETRY_POLLS * self._slots
