"""The topic's retry backoff, and what goes back in spite of it."""

import asyncio

from support import Case, numbered, until

import narad

HOUR_MS = 3_600_000


class Backoff(Case):
    async def backlog(self, topic=""):
        return (await self.client.describe_topic(topic or self.topic)).partitions[0].backlog

    async def test_the_setting_and_the_figures(self):
        created = await self.client.create_topic("with-backoff", 1, retry_backoff="1s..10m")
        described = await self.client.describe_topic("with-backoff")
        cleared = await self.client.alter_topic("with-backoff", retry_backoff="")
        self.assertEqual([one.settings.retryBackoff for one in (created, described, cleared)], ["1s..10m"] * 2 + [""])
        with self.assertRaisesRegex(narad.NaradError, "invalid"):
            await self.client.alter_topic(self.topic, retry_backoff="soon")
        await (await self.client.connected()).createChild(
            "not-due", 0, {}, {"parent": self.topic, "delayMs": HOUR_MS, "fromStart": True}
        )
        await self.client.produce(self.topic, numbered(2))
        await self.client.consume(self.topic, 1)
        for _ in range(600):
            topic = await self.client.describe_topic(self.topic)
            backlog, (child,) = topic.partitions[0].backlog, topic.children
            if shown := backlog.oldestLeaseMs and backlog.oldestReadyMs and child.notDueRecords == 2:
                break
            await asyncio.sleep(0.05)
        self.assertTrue(shown, topic)
        self.assertEqual((type(backlog), type(child)), (narad.Backlog, narad.Child))

    async def test_a_worker_follows_the_setting_while_it_runs(self):
        stop, seen = asyncio.Event(), []

        async def handle(delivery):
            seen.append(delivery.record.value)
            if delivery.deliveries == 1:
                raise KeyError

        async def until_backed_off():
            while (await self.backlog()).delayedForMs <= HOUR_MS / 2:
                await asyncio.sleep(0.02)

        with self.assertLogs("narad") as logs:
            worker = asyncio.create_task(self.client.work(self.topic, handle, stop=stop))
            for count, backoff in enumerate(("", "1h..1h", ""), 1):
                await self.client.alter_topic(self.topic, retry_backoff=backoff)
                await self.client.produce(self.topic, [narad.Record(b"%d" % count)])
                await until(lambda count=count: len(logs.records) == count)
                if backoff:
                    # The worker logs before it nacks, and the next change must not overtake that nack.
                    await asyncio.wait_for(until_backed_off(), 120)
            await until(lambda: seen.count(b"3") == 2)
            stop.set()
            await worker
        self.assertEqual(sorted(seen), [b"1", b"1", b"2", b"3", b"3"])
        self.assertGreater((await self.backlog()).delayedForMs, HOUR_MS / 2)

    async def test_a_retry_without_a_delay_waits_as_any_failure(self):
        async def handle(_):
            stop.set()
            raise narad.Retry("the kettle is cold")

        stop = asyncio.Event()
        await self.client.produce(self.topic, numbered(1))
        await self.client.work(self.topic, handle, retry_delay_ms=HOUR_MS, stop=stop)
        self.assertGreater((await self.backlog()).delayedForMs, HOUR_MS / 2)

    async def test_a_delay_of_the_caller_wins(self):
        stop = asyncio.Event()

        async def handle(delivery):
            if delivery.deliveries == 1:
                raise KeyError
            if delivery.deliveries == 2:
                raise narad.Retry(5)
            if delivery.deliveries == 3:
                raise narad.Retry(0)
            stop.set()
            raise narad.Retry

        await self.client.alter_topic(self.topic, retry_backoff="1h..1h")
        await self.client.produce(self.topic, numbered(1))
        with self.assertLogs("narad"):
            await asyncio.wait_for(self.client.work(self.topic, handle, retry_delay_ms=0, stop=stop), 60)
        self.assertGreater((await self.backlog()).delayedForMs, HOUR_MS / 2)

    async def test_unseen_records_neither_wait_nor_count(self):
        stop = asyncio.Event()

        async def handle(_):
            stop.set()

        await self.client.alter_topic(self.topic, retry_backoff="1h..1h")
        await self.client.produce(self.topic, numbered(3))
        self.assertEqual(await self.client.nack(self.topic, await self.client.consume(self.topic), unread=True), [])
        await asyncio.wait_for(self.client.work(self.topic, handle, concurrency=3, stop=stop), 60)
        self.assertEqual([one.deliveries for one in await self.client.consume(self.topic)], [1, 1])
