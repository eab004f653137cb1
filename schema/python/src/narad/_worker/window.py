"""Decides how many records a worker fetches beyond its slots. Rust's `Window` is the same.

It reads no clock. The window is what the worker has lately finished in 10 ms.
"""

from __future__ import annotations

#: What a node gives at most.
AHEAD_MAX = 256
#: The work that a window holds.
_WORK_S = 0.01
#: The rate is measured over so much busy time.
_MEMORY_S = 0.1
#: The jobs that must succeed before a window opens, since a few quick ones prove little.
_PROOF_JOBS = 32
#: The polls without a window after retries have queued up. Only free slots take retries, and a node
#: asks another owner in every eighth poll.
_RETRY_POLLS = 64


class PrefetchWindow:
    def __init__(self, slots: int, most: int) -> None:
        self._slots = slots
        self._most = most
        #: It bounds the window and grows with each job, so the window doubles with each poll.
        self._credit = -_PROOF_JOBS
        self._jobs = 0.0
        #: The time in which at least one of those jobs ran.
        self._busy_s = 0.0
        self._last_end_s = 0.0

    def size(self) -> int:
        """The records to ask for beyond the free slots."""
        finished = self._jobs * _WORK_S / (self._busy_s or 1e-9)

        # Below that a job takes over 20 ms, beside which a round trip hardly counts.
        if finished < self._slots / 2:
            return 0

        return min(int(finished), max(self._credit, 0))

    def note_success(self, began_s: float, ended_s: float) -> None:
        if self._credit < self._most:
            self._credit += 1
        self._jobs += 1
        self._busy_s += ended_s - (began_s if began_s > self._last_end_s else self._last_end_s)
        self._last_end_s = ended_s

        if self._busy_s > _MEMORY_S:
            self._jobs *= _MEMORY_S / self._busy_s
            self._busy_s = _MEMORY_S

    def note_overdue(self) -> None:
        """Records have gone back, since no slot came free in time."""
        self._credit = min(self._credit, -_PROOF_JOBS)
        self._jobs = self._busy_s = 0.0

    def note_retries(self) -> None:
        """An answer has ended with a retry, so more may wait."""
        self._credit = -_RETRY_POLLS * self._slots
