"""Workers of several topics."""

import asyncio
import pickle
import threading
import unittest
from collections import Counter
from unittest import mock

from support import Case, numbered, until

import narad
from narad._worker.topics import TopicPicker


class Lists(unittest.TestCase):
    def test_wrong_ones_are_refused(self):
        for topics, cause in [
            ([], "1 to"),
            ({"a": 0}, "weight"),
            ({"a"}, "list"),
        ]:
            self.assertRaisesRegex(ValueError, cause, TopicPicker, topics)
        self.assertRaisesRegex(TypeError, "worker of several", narad.Record, b"", priority=1)

    def test_an_empty_topic_saves_up_no_turns(self):
        for room in (1, 7, 50):
            schedule = TopicPicker("a=3, b=2,c=1")
            for wanted in ({"b": 2_000, "c": 1_000}, {"a": 1_500, "b": 1_000, "c": 500}):
                jobs = Counter()
                while sum(jobs.values()) < 3_000:
                    topic, records = next(one for one in schedule.plan(room) if one[0] in wanted)
                    schedule.charge(topic, records)
                    jobs[topic] += records
                for topic, share in wanted.items():
                    self.assertAlmostEqual(jobs[topic], share, delta=2 * room)


class Several(Case):
    partitions = 3

    async def store(self, topic, count):
        """In each partition, and past the ingress WAL."""
        for partition in (await self.client.describe_topic(topic)).partitions:
            await self.client.produce(topic, numbered(count), partition.index)
        await self.until_settled(topic)

    async def test_urgent_jobs_of_any_owner_go_first(self):
        normal, paused = await self.new_topic("normal"), await self.new_topic("paused", numbered(1))
        await self.client.pause_topic(paused)
        for concurrency, late in [(1, 3), (4, 0)]:
            await self.store(normal, 10)
            await self.store(self.topic, 3)
            stop, seen = asyncio.Event(), []

            async def handle(delivery, stop=stop, seen=seen, late=late):
                seen.append(pickle.loads(pickle.dumps(delivery)).topic)
                if late and len(seen) == 12:
                    await self.store(self.topic, 1)
                if len(seen) == 19 + late:
                    stop.set()

            await self.client.work([paused, self.topic, normal], handle, concurrency=concurrency, stop=stop)
            self.assertEqual(seen, [self.topic] * 9 + [normal] * 3 + [self.topic] * late + [normal] * 7)

    async def test_weights_share_the_jobs(self):
        normal, stop, seen = await self.new_topic("normal"), threading.Event(), []
        await self.store(normal, 20)
        await self.store(self.topic, 10)

        def handle(delivery):
            seen.append(delivery.topic)
            if len(seen) == 20:
                stop.set()

        with narad.BlockingClient() as client:
            self.assertRaisesRegex(narad.NaradError, "unknownTopic", client.work, [normal, "typo"], handle)
            self.assertEqual(seen, [])
            client.work({self.topic: 3, normal: 1}, handle, stop=stop)
        self.assertEqual(Counter(seen), {self.topic: 15, normal: 5})

    async def test_it_parks_no_more_polls_than_it_has_slots(self):
        topics = [self.topic, await self.new_topic("normal"), await self.new_topic("bulk")]
        for concurrency in 1, 2, 3:
            with mock.patch.object(self.client, "_poll_for_worker", wraps=self.client._poll_for_worker) as polls:
                stop = asyncio.Event()
                worker = asyncio.create_task(
                    self.client.work(topics, asyncio.sleep, concurrency=concurrency, stop=stop)
                )
                await until(lambda: polls.call_count >= 9)
                stop.set()
                await worker
            asked = [(call.args[0], call.args[2] > 1) for call in polls.call_args_list]
            self.assertEqual({topic for topic, parks in asked if parks}, set(topics[:concurrency]))
            # With a parked poll at every topic, it probes no more.
            self.assertEqual(asked.count((self.topic, False)) == 1, concurrency == 3)

    async def test_a_deleted_topic_ends_an_idle_worker(self):
        topics = [await self.new_topic("urgent"), self.topic]
        worker = asyncio.create_task(self.client.work(topics, asyncio.sleep, concurrency=2, stop=asyncio.Event()))
        while not (await self.client.consumers(self.topic)).consumers:
            await asyncio.sleep(0.02)
        await self.client.delete_topic(self.topic)
        with self.assertRaisesRegex(narad.NaradError, "unknownTopic"):
            await worker
