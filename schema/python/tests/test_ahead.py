"""Fetching ahead, beyond the cases that all workers share in worker_cases.toml."""

import asyncio
import threading
import time
import unittest
from collections import Counter
from datetime import timedelta
from unittest import mock

from support import Case, numbered, until

import narad
from narad._worker.window import PrefetchWindow
from narad._worker.worker import Worker


class Sizes(unittest.TestCase):
    """The same cases as in the Rust worker's window.rs."""

    def sizes(self, window, job_s, rounds):
        """The largest and the last window while all slots run jobs in lockstep."""
        largest = 0
        for _ in range(rounds):
            began_s = window._last_end_s + 0.001
            for _ in range(window._slots):
                window.note_success(began_s, began_s + job_s)
                largest = max(largest, window.size())
        return largest, window.size()

    def test_it_holds_ten_ms_of_work_and_nothing_of_slow_jobs(self):
        short = [(1, 0.0, 256, 256), (1, 0.0009, 11, 11), (10, 0.005, 19, 21), (2_000, 0.001, 256, 256)]
        slow = [(1, 0.011, 0, 0), (10, 0.03, 0, 0), (100, 0.1, 0, 0), (300, 60.0, 0, 0)]
        for slots, job_s, least, most in short + slow:
            for size in self.sizes(PrefetchWindow(slots, 256), job_s, 50 if slots > 10 else 500):
                self.assertTrue(least <= size <= most, (slots, job_s, size))
        self.assertEqual(self.sizes(PrefetchWindow(1, 0), 0.0, 500), (0, 0))

    def test_it_closes_for_a_slow_job_and_for_retries_and_opens_again(self):
        window = PrefetchWindow(1, 256)
        self.assertEqual(self.sizes(window, 0.0, 32)[0], 0)
        self.assertEqual(self.sizes(window, 0.0, 10)[1], 10)

        window.note_overdue()
        self.assertEqual(self.sizes(window, 0.0, 32)[0], 0)
        window.note_retries()
        self.assertEqual(self.sizes(window, 0.0, 64)[0], 0)
        self.assertEqual(self.sizes(window, 0.0, 256)[1], 256)

        self.assertEqual(self.sizes(window, 30.0, 1)[1], 0)
        self.assertEqual(self.sizes(window, 0.000_01, 10_000)[1], 256)


class Ahead(Case):
    def setUp(self):
        # The window then grows with the count of jobs alone, however slowly the machine runs them.
        self.patch("narad._worker.window._WORK_S", 60)

    async def test_threads_go_from_job_to_job_without_the_event_loop(self):
        def handle(delivery):
            seen.append(delivery.lease.offset)
            if len(seen) == 5_000:
                stop.set()

        seen, stop = [], threading.Event()
        self.patch("narad._worker.jobs._AHEAD_HOLD_S", 60)  # a busy machine must not look like a slow job
        self.patch("narad._worker.worker.ACK_WAIT_S", 60)  # each tick of this timer would be counted
        await self.client.produce(self.topic, numbered(5_000))
        with mock.patch.object(Worker, "advance", autospec=True, side_effect=Worker.advance) as looks:
            with narad.BlockingClient(self.servers) as client:
                client.work(self.topic, handle, concurrency=10, time_limit=timedelta(hours=1), stop=stop)

        self.assertEqual((sorted(seen), await self.frontier()), (list(range(5_000)), 5_000))
        self.assertLess(looks.call_count, 1_500)

    async def test_a_record_that_waited_behind_a_blocked_event_loop_is_leased_anew(self):
        async def handle(delivery):
            if not held and delivery.lease.offset > 50 and worker()._jobs.ready:
                held.extend(one.lease for one in worker()._jobs.ready)
                time.sleep(0.1)
            runs.append((delivery.lease, delivery.deliveries))
            if len(runs) == 1_000:
                stop.set()

        def worker():
            return looks.call_args.args[0]

        held, runs, stop = [], [], asyncio.Event()
        await self.client.produce(self.topic, numbered(1_000))
        with mock.patch.object(Worker, "advance", autospec=True, side_effect=Worker.advance) as looks:
            await self.client.work(self.topic, handle, stop=stop)

        # A poll can overtake a record that is on its way back.
        self.assertEqual(sorted((lease.offset, count) for lease, count in runs), [(at, 1) for at in range(1_000)])
        self.assertTrue(held and not set(held) & {lease for lease, _ in runs})

    async def test_an_urgent_job_waits_for_one_window_at_most(self):
        async def handle(delivery):
            topics.append(delivery.topic)
            if len(topics) == 500:
                await self.client.produce(urgent, [narad.Record(b"", dedup_id=1)])  # so its owner has it
            if delivery.topic == urgent:
                stop.set()

        topics, stop = [], asyncio.Event()
        urgent = await self.new_topic("urgent")
        await self.client.produce(self.topic, numbered(2_000))
        await self.client.consume(urgent)  # its log is open
        await self.client.work([urgent, self.topic], handle, stop=stop)
        self.assertLessEqual(len(topics), 500 + 256 + 1)


class Moving(Case):
    partitions = 3

    async def test_moves_under_two_workers_repeat_no_job(self):
        async def handle(delivery):
            runs.append((delivery.record.value, delivery.deliveries))

        def handle_plainly(delivery):
            runs.append((delivery.record.value, delivery.deliveries))

        async def produce():
            while not moving.done():
                for partition in range(3):
                    values = [b"%d" % number for number in range(len(sent), len(sent) + 300)]
                    sent.extend(values)
                    await self.client.produce(self.topic, map(narad.Record, values), partition)
                await until(lambda: len(runs) > len(sent) - 2_000)

        async def move():
            for partition in range(3):
                await self.move(partition)

        runs, sent, stop, plain_stop = [], [], asyncio.Event(), threading.Event()
        with narad.BlockingClient(self.servers[1:]) as plain:
            self.addCleanup(plain_stop.set)
            workers = asyncio.gather(
                self.client.work(self.topic, handle, concurrency=4, stop=stop),
                asyncio.to_thread(plain.work, self.topic, handle_plainly, stop=plain_stop),
            )
            moving = asyncio.ensure_future(move())
            await asyncio.gather(moving, produce())
            await until(lambda: len(runs) >= len(sent))
            stop.set()
            plain_stop.set()
            await workers

        self.assertEqual(Counter(runs), Counter((value, 1) for value in sent))
