"""Decides which owner takes the next records without key and id. It reads no clock.

The owners take *turns*, each for a certain amount of bytes or time, and slow owners are skipped.
Owners are compared by their latest turns, at the moment when a new turn begins. So the quickest is
never skipped, and no owner is skipped once the others have become as slow.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

#: What an owner gets for each of its partitions in one round. It is enough for large writes.
_TURN_BYTES = 1 << 20
#: A turn also ends after this much waiting, since a MiB of small records can take many minutes.
_TURN_WAIT_S = 1.0
#: Healthy owners differ by less than this factor.
_SLOW_FACTOR = 5
#: Quicker calls never count as slow: distance alone can make them differ many times.
_SLOW_CALL_S = 0.02
#: A slow owner is skipped for this many times the wait of its turn, so it costs a tenth of the
#: time.
_SKIP_FACTOR = 10
#: The shortest skip. A refusal can come without any wait, and its cause needs time to pass.
_SKIP_MIN_S = 1.0
#: The longest skip, since an owner that has recovered should not stay idle for long.
_SKIP_MAX_S = 30.0


@dataclass
class Turn:
    """A run of calls that go to one owner, and how they have fared."""

    #: The owner's id, or "" if there is no owner to choose.
    owner: str
    taken_bytes: int = 0
    #: How many calls have ended, how long they took together, and when the last one ended.
    calls: int = 0
    waited_s: float = 0.0
    answered_at: float = 0.0
    has_failed: bool = False

    def is_over(self) -> bool:
        """Returns whether the turn has had its bytes or its time, or has failed."""
        return self.taken_bytes >= _TURN_BYTES or self.waited_s >= _TURN_WAIT_S or self.has_failed

    def mean_call_s(self) -> float:
        """Returns the mean time of the turn's calls, or infinity if one has failed."""
        return math.inf if self.has_failed else self.waited_s / self.calls

    def is_recent(self, now_s: float) -> bool:
        """Returns whether the turn is recent enough for its owner to be skipped if it was slow."""
        skip_s = max(_SKIP_FACTOR * self.waited_s, _SKIP_MIN_S)
        skip_s = min(skip_s, _SKIP_MAX_S)
        return now_s < self.answered_at + skip_s


class RoundRobin:
    """Gives the owners of one topic their turns, and skips those that are slow or failing."""

    def __init__(self, position: int) -> None:
        #: The index of the current turn in the `owners` of `take`, modulo their number.
        self.position = position
        self.current = Turn(owner="")
        #: For each owner, the turn in which it last answered.
        self._latest: dict[str, Turn] = {}
        #: The slow owners that random dedup ids should avoid, as of the latest call with such ids.
        self.slow: set[str] = set()

    def take(self, owners: list[str], size_bytes: int, now_s: float) -> Turn:
        """Counts a call towards the current turn or a new one, and returns that turn.

        `owners` has an entry for each partition.
        """
        is_over = self.current.is_over()
        if is_over:
            self.position += 1

        has_owner_changed = owners[self.position % len(owners)] != self.current.owner
        if is_over or has_owner_changed:
            skipped = self.skipped(owners, now_s)
            while owners[self.position % len(owners)] in skipped:
                self.position += 1
            self.current = Turn(owners[self.position % len(owners)])

        self.current.taken_bytes += size_bytes
        return self.current

    def note(self, turn: Turn, began_s: float, now_s: float, has_failed: bool) -> None:
        """Records in `turn` that one of its calls has ended, which may be after the turn itself."""
        turn.calls += 1
        turn.waited_s += now_s - began_s
        turn.answered_at = now_s
        turn.has_failed |= has_failed
        self._latest[turn.owner] = turn

    def note_random_id_call(
        self, owner: str, owners: Iterable[str], began_s: float, now_s: float, has_failed: bool
    ) -> None:
        """Records a call whose records had random dedup ids, and updates `slow`.

        Such ids choose their owners by chance, so each of their calls counts as a turn.
        """
        self.note(Turn(owner), began_s, now_s, has_failed)
        if self.slow or has_failed or now_s - began_s > _SLOW_CALL_S:
            self.slow = self.skipped(owners, now_s)

    def skipped(self, owners: Iterable[str], now_s: float) -> set[str]:
        """Returns the owners whose latest turn was recent, and far slower than the best.

        That is never all of them. A failed turn counts as infinitely slow, and an owner that has
        had no turn as quick.
        """
        latest_turns = [self._latest.get(owner) for owner in set(owners)]
        call_times_s = [turn.mean_call_s() if turn else 0.0 for turn in latest_turns]
        quickest_s = min(call_times_s, default=0.0)
        slow_s = max(_SLOW_FACTOR * quickest_s, _SLOW_CALL_S)

        skipped = set()
        for turn in latest_turns:
            if turn and turn.mean_call_s() > slow_s and turn.is_recent(now_s):
                skipped.add(turn.owner)
        return skipped
