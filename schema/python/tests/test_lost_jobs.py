"""Workers that stop lost jobs, and the settings of replacing and fair topics."""

import asyncio
import contextlib
import threading
import time

from support import Case, rounds_of_extensions, until

import narad


class LostJobs(Case):
    settings = {"dedup_until_done": True}

    async def add(self, *names):
        await self.client.produce(self.topic, [narad.Record(name.encode(), dedup_id=name) for name in names])

    @contextlib.asynccontextmanager
    async def working(self, handle, **options):
        """Yields the log."""
        stop = asyncio.Event()
        options = {"stop_lost_jobs": True, "visibility_ms": 3_000, **options}

        with self.assertLogs("narad") as logs:
            worker = asyncio.create_task(self.client.work(self.topic, handle, stop=stop, **options))
            try:
                yield logs.output
            finally:
                stop.set()
                await worker

    async def test_a_cancel_stops_the_handler_with_one_line_and_the_next_job_starts(self):
        begun = []

        async def handle(delivery):
            begun.append(delivery.record.value)
            if delivery.record.value == b"stuck":
                await asyncio.Event().wait()

        await self.add("stuck", "next")
        async with self.working(handle) as log:
            await until(lambda: begun)
            await self.client.cancel(self.topic, "stuck")
            await until(lambda: len(begun) == 2)

        self.assertEqual(begun, [b"stuck", b"next"])
        (line,) = log
        self.assertRegex(line, "@0 has lost its lease, and is stopped[^\n]*$")

    async def test_a_handler_that_goes_on_keeps_its_slot_and_its_job_stays_cancelled(self):
        events, release = [], asyncio.Event()

        async def handle(delivery):
            events.append(delivery.record.value)
            if delivery.record.value == b"stuck":
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                events.append("ignored")
                await release.wait()
                events.append("ended")
                raise ValueError("too late")

        await self.add("stuck", "next")
        async with self.working(handle):
            await until(lambda: events)
            await self.client.cancel(self.topic, "stuck")
            await until(lambda: "ignored" in events)
            await rounds_of_extensions(2)
            self.assertEqual([job.record.value for job in (await self.client.jobs(self.topic)).jobs], [b"next"])
            release.set()
            await until(lambda: b"next" in events)

        self.assertEqual(events, [b"stuck", "ignored", "ended", b"next"])
        self.assertEqual(await self.frontier(), 2)

    async def test_a_job_that_is_received_again_stops_its_earlier_handler(self):
        running = []

        async def handle(delivery):
            if not running:
                running.append(asyncio.current_task())
                await asyncio.Event().wait()

        # No extension comes in time to tell the worker.
        self.patch("narad._worker.leases._STOPPING_INTERVAL_MAX_S", 3_600)
        await self.add("again")
        async with self.working(handle, concurrency=2, visibility_ms=3_600_000) as log:
            await until(lambda: running)
            await self.client.settle_job(self.topic, 0, 0, "giveBack")
            await until(running[0].done)

        self.assertIn("received it again", log[0])

    async def test_deleting_the_topic_stops_nothing(self):
        events, release = [], asyncio.Event()

        async def handle(_):
            events.append("begun")
            await release.wait()
            events.append("ended")

        await self.add("a")
        with self.assertRaises(narad.NaradError):
            async with self.working(handle, concurrency=2) as log:
                await until(lambda: events)
                await self.client.delete_topic(self.topic)
                await until(lambda: any("has lost its lease" in line for line in log))
                release.set()

        self.assertEqual(events, ["begun", "ended"])

    async def test_a_thread_learns_of_a_cancel(self):
        begun, stop = threading.Event(), threading.Event()

        def handle(delivery):
            begun.set()
            while not delivery.lease_lost:
                time.sleep(0.02)
            stop.set()

        await self.add("a")
        with narad.BlockingClient() as client, self.assertLogs("narad"):
            worker = asyncio.create_task(
                asyncio.to_thread(client.work, self.topic, handle, stop=stop, stop_lost_jobs=True)
            )
            await until(begun.is_set)
            self.assertEqual(await self.client.cancel(self.topic, "a"), "running")
            await worker


class KeySettings(Case):
    async def test_they_reach_the_node(self):
        replacing = await self.client.create_topic(f"{self.topic}-r", 1, replace_waiting=True)
        fair = await self.client.alter_topic(self.topic, fair=True, key_max_leases=2)

        self.assertEqual((replacing.settings.replaceWaiting, replacing.settings.ordered), (True, True))
        self.assertEqual((fair.settings.fair, fair.settings.keyMaxLeases), (True, 2))
