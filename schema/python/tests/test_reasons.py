"""Retries and dead letters that tell why."""

import asyncio
import pickle
import threading
import time
from unittest import mock

from support import Case, numbered

import narad
from narad import Record


class Unprintable(Exception):
    def __str__(self):
        raise SystemExit


class OwnRetry(narad.Retry):
    """Was written before `Retry` had a reason."""

    def __init__(self, reason):
        self.reason = reason


#: What a handler raises, and the reason in its dead letter.
FAILURES = [
    (ValueError("no such customer\nsecond line"), b"ValueError: no such customer"),
    (ValueError("\n  after a break"), b"ValueError: after a break"),
    (KeyError(), b"KeyError"),
    (OSError("file \udcff\0."), b"OSError: file \\udcff ."),
    (OSError("ö" * 1_000), b"OSError: " + "ö".encode() * 251),
    (Unprintable(), b"Unprintable"),
    (narad.Retry(5, "rate limit"), b"rate limit"),
    (narad.Retry(), None),
    (OwnRetry(429), b"429"),
]


class Reasons(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.dead = await self.new_topic("dead")
        await self.client.alter_topic(self.topic, max_deliveries=1, dead_letter=self.dead)

    async def leased(self, topic, count):
        got = []
        while len(got) < count:
            got += (more := await self.client.consume(topic, wait_ms=60_000))
            self.assertTrue(more)
        return sorted(got, key=lambda one: one.record.value)

    async def reasons(self, count):
        return [one.record.headers.get("narad.reason") for one in await self.leased(self.dead, count)]

    async def test_a_dead_letter_can_be_produced_again(self):
        began_ms = int(time.time() * 1000)
        await self.client.produce(self.topic, [Record(b"0"), Record(b"1", headers={"trace": "t"}, delay_ms=1)])
        await self.client.nack(self.topic, await self.leased(self.topic, 2), reason="no stock")
        bare, traced = (one.record for one in await self.leased(self.dead, 2))
        headers = dict(traced.headers)
        self.assertTrue(began_ms <= int(headers.pop("narad.dead_at_ms")) <= time.time() * 1000 + 1)
        story = {"topic": self.topic, "partition": "0", "offset": "1", "deliveries": "1", "reason": "no stock"}
        self.assertEqual(headers, {"trace": b"t", **{f"narad.{name}": text.encode() for name, text in story.items()}})

        again = [bare, traced, pickle.loads(pickle.dumps(traced)), traced._replace(value=b"2", delay_ms=1)]
        written = [Record(b"", headers=traced.headers), traced._replace(headers={"narad.reason": "mine"})]
        with self.assertRaises(narad.ProduceError) as raised:
            await self.client.produce(self.topic, again + written)
        self.assertEqual([getattr(one, "code", "") for one in raised.exception.results], [""] * 4 + ["invalid"] * 2)
        stored = [one.record.headers async for one in self.client.replay(self.topic, 0, 2)]
        self.assertEqual(stored, [{}] + [{"trace": b"t"}] * 3)
        self.assertIn("narad.reason", traced.headers)

    async def test_one_dead_letter_goes_back(self):
        await self.client.produce(self.topic, numbered(2))
        await self.client.nack(self.topic, await self.leased(self.topic, 2))
        await self.until_settled(self.topic, self.dead)
        letters = (await self.client.jobs(self.dead)).jobs
        with narad.BlockingClient() as client:
            self.assertEqual(client.redrive_job(self.dead, 0, 1), self.topic)
        with self.assertRaisesRegex(narad.NaradError, "refused"):
            await self.client.redrive_job(self.dead, 0, 1)
        self.assertEqual([one.record.value for one in await self.leased(self.topic, 1)], [letters[1].record.value])
        self.assertEqual([job.offset for job in (await self.client.jobs(self.dead)).jobs], [0])

    async def test_nacks_share_a_call_only_with_the_same_reason(self):
        await self.client.produce(self.topic, numbered(5))
        pairs = list(zip(await self.leased(self.topic, 5), ["a", "b", "a", "", "\udc80"]))
        with self.assertRaisesRegex(TypeError, "delay_ms must be a number"):
            await self.client.nack(self.topic, [pairs[0][0]], "why")
        with mock.patch.object(self.client, "_attempt", wraps=self.client._attempt) as calls:
            await asyncio.gather(*(self.client.nack(self.topic, [one], reason=reason) for one, reason in pairs))
        self.assertEqual([len(call.args[-1]) for call in calls.call_args_list], [2, 1, 1, 1])
        self.assertEqual(await self.reasons(5), [b"a", b"b", b"a", None, b"\\udc80"])

    async def test_workers_tell_what_was_raised(self):
        def fail(delivery):
            raise FAILURES[int(delivery.record.value)][0]

        async def fail_async(delivery):
            fail(delivery)

        async def check(work, stop):
            await self.client.produce(self.topic, numbered(len(FAILURES)))
            with self.assertLogs("narad"):
                worker = asyncio.create_task(work)
                try:
                    self.assertEqual(await self.reasons(len(FAILURES)), [reason for _, reason in FAILURES])
                finally:
                    stop.set()
                    await worker

        await self.client.alter_topic(self.dead, visibility_ms=3_600_000)
        options = {"concurrency": len(FAILURES), "retry_delay_ms": 0}
        stop = asyncio.Event()
        await check(self.client.work(self.topic, fail_async, stop=stop, **options), stop)
        with narad.BlockingClient() as client:
            stop = threading.Event()
            await check(asyncio.to_thread(client.work, self.topic, fail, stop=stop, **options), stop)
