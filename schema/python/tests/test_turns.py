"""Which owner gets how many calls, on a model clock."""

import unittest
from collections import Counter

from narad._client.round_robin import RoundRobin

#: The time of a call at each owner. Powers of two add up exactly.
QUICK_S = dict.fromkeys("abc", 1 / 64)
SLOW_S = dict.fromkeys("abc", 1 / 4)
ONE_SLOW_S = {**QUICK_S, "a": 1 / 4}


class Shares(unittest.TestCase):
    def setUp(self) -> None:
        self.turns = RoundRobin(0)
        self.owners = list("abc")
        self.now_s = 0.0

    def produce(self, calls: int, call_s: dict[str, float], busy: str = "", size_bytes: int = 200) -> list[int]:
        counts: Counter[str] = Counter()
        for _ in range(calls):
            turn = self.turns.take(self.owners, size_bytes, self.now_s)
            self.turns.note(turn, self.now_s, self.now_s + call_s[turn.owner], turn.owner in busy)
            self.now_s += call_s[turn.owner]
            counts[turn.owner] += 1
        return [counts[owner] for owner in "abc"]

    def test_a_slow_owner_gets_one_second_in_eleven_until_it_recovers(self) -> None:
        self.assertEqual(self.produce(1_288, ONE_SLOW_S), [8, 640, 640])
        self.assertEqual(self.produce(384, QUICK_S), [128, 128, 128])

    def test_owners_that_become_equally_slow_or_busy_get_equal_shares(self) -> None:
        self.produce(192, QUICK_S)
        self.assertEqual(self.produce(120, SLOW_S), [40, 40, 40])
        self.assertEqual(self.produce(30, QUICK_S, busy="abc"), [10, 10, 10])

    def test_a_busy_owner_is_left_at_once_with_all_its_partitions(self) -> None:
        self.owners = list("aabc")
        self.assertEqual(self.produce(129, QUICK_S, busy="a"), [1, 64, 64])

    def test_full_turns_skip_a_slow_owner_but_not_a_distant_one(self) -> None:
        self.assertEqual(self.produce(30, {**QUICK_S, "a": 1 / 1024}, size_bytes=1 << 20), [10, 10, 10])
        self.assertEqual(self.produce(101, ONE_SLOW_S, size_bytes=1 << 20), [1, 50, 50])

    def test_an_owner_is_tried_again_half_a_minute_after_a_long_stall(self) -> None:
        self.assertEqual(self.produce(1_922, {**QUICK_S, "a": 60}), [2, 960, 960])

    def test_a_former_owner_is_no_measure_for_the_others(self) -> None:
        self.produce(72, {**SLOW_S, "c": 1 / 64})
        self.owners = list("ab")
        self.assertEqual(self.produce(16, SLOW_S), [8, 8, 0])

    def test_a_late_answer_does_not_end_the_next_owners_turn(self) -> None:
        first = self.turns.take(self.owners, 1 << 20, 0)
        second = self.turns.take(self.owners, 1, 0)
        self.turns.note(first, 0, 5, has_failed=True)
        self.assertIs(self.turns.take(self.owners, 1, 5), second)
