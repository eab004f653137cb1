"""Arguments as people write them are taken, or refused at once with their name."""

import pickle
import time
from datetime import timedelta
from uuid import UUID

from support import Case, numbered

from narad import NaradError, ProduceError, Record, Retry

MINUTE = timedelta(minutes=1)


class Arguments(Case):
    def test_a_count_of_one_is_singular(self):
        error = NaradError("unavailable", "why", "")
        self.assertIn("1 of 1 record failed", ProduceError([error]).message)
        self.assertIn("2 of 2 records failed", ProduceError([error, error]).message)

    def test_retry_takes_a_delay_and_a_reason_in_any_order(self):
        for retry, delay_ms, reason in (
            (Retry("why"), 0, "why"),
            (Retry(MINUTE), 60_000, ""),
            (Retry(0.5), 1, ""),
            (Retry(1.1 * 1000, b"\xff"), 1_100, "\\xff"),
            (Retry("why", MINUTE), 60_000, "why"),
            (Retry(KeyError(7), delay=MINUTE), 60_000, "KeyError: 7"),
            (Retry(None, None), 0, ""),
        ):
            for twin in retry, pickle.loads(pickle.dumps(retry)):
                self.assertEqual((twin.delay_ms, twin.reason, twin._names_delay), (delay_ms, reason, delay_ms > 0))
        self.assertEqual([Retry(past).delay_ms for past in (-1, -MINUTE, -float("inf"))], [0] * 3)
        self.assertEqual(Retry(float("inf")).delay_ms, Retry(10**400).delay_ms)
        for wrong in True, float("nan"), [1], "30", "5s":
            self.assertRaisesRegex(ValueError, "delay", Retry, wrong)

    async def test_times_counts_and_headers_reach_the_node(self):
        client = self.connect(self.servers, call_s=MINUTE, give_up_s=MINUTE)
        altered = await client.alter_topic(self.topic, visibility_ms=MINUTE, max_leases=1e2)
        self.assertEqual((altered.settings.visibilityMs, altered.settings.maxLeases), (60_000, 100))
        headers = [("n", 7), ("f", 1.5), ("b", True), ("u", UUID(int=0))]
        await client.produce(self.topic, [Record(b"", time_ms=time.time() * 1000, headers=headers, dedup_id=7)])
        (one,) = await client.consume(self.topic, 1e1, wait_ms=MINUTE, visibility_ms=6e4)
        self.assertEqual(list(one.record.headers.values()), [b"7", b"1.5", b"true", str(UUID(int=0)).encode()])
        self.assertEqual(one.record.dedup_id, b"7")
        self.assertEqual(await client.extend(self.topic, [one], MINUTE), [])
        self.assertEqual(await client.nack(self.topic, [one], 10 * MINUTE, reason=KeyError()), [])
        (job,) = (await client.jobs(self.topic, "delayed")).jobs
        self.assertGreater(job.dueInMs, 300_000)

    async def test_a_wrong_number_is_named(self):
        for wrong in True, "5", b"5", None, -2, float("nan"), 1 << 70:
            for name, call in (
                ("wait_ms", self.client.consume(self.topic, wait_ms=wrong)),
                ("max_records", self.client.consume(self.topic, wrong)),
                ("delay_ms", self.client.nack(self.topic, [], wrong)),
                ("visibility_ms", self.client.work(self.topic, print, visibility_ms=wrong)),
                ("partition", self.client.produce(self.topic, numbered(1), wrong)),
                ("maxLeases", self.client.alter_topic(self.topic, max_leases=wrong)),
            ):
                with self.assertRaisesRegex(ValueError, name):
                    await call
