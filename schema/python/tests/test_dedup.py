"""Dedup ids."""

import asyncio
import copy
import pickle
import unittest
from datetime import timedelta

from support import Case, numbered

import narad
from narad import Placed, ProduceError, Record


class IdsOfTheTuples(unittest.TestCase):
    def test_a_record_keeps_its_id_beside_the_tuple(self):
        record = Record(b"v", b"k", 7, dedup_id="größe", delay_ms=5)
        self.assertEqual(record, (b"v", b"k", 7))
        twins = copy.deepcopy(record), pickle.loads(pickle.dumps(record)), eval(repr(record))
        for twin in (*twins, record._replace(key=None), record._replace(headers={"a": ""})):
            self.assertEqual((twin.dedup_id, twin.delay_ms), ("größe".encode(), 5))
        without = record._replace(dedup_id=None)
        self.assertEqual((without.dedup_id, without.delay_ms), (None, 5))
        with self.assertRaisesRegex(TypeError, "dedup_id must be str, bytes, a number or a UUID, not list"):
            Record(b"", dedup_id=[7])

    def test_a_result_is_pickled_as_in_earlier_releases(self):
        earlier = b"\x80\x03cnarad._records\nPlaced\nq\x00K\x01K\x02\x86q\x01\x81q\x02."
        self.assertEqual(pickle.dumps(Placed(1, 2), 3), earlier)


class Dedup(Case):
    async def test_a_repeat_is_marked_and_not_stored(self):
        first = await self.client.produce(self.topic, [Record(b"a", dedup_id="ö"), Record(b"b", dedup_id=b"\0\xff")])
        again = [Record(b"a2", dedup_id="ö".encode()), Record(b"plain"), Record(b"other key", b"k", dedup_id="ö")]
        second = await self.client.produce(self.topic, again + again[2:])
        with narad.BlockingClient(self.servers[:1]) as client:
            third = client.produce(self.topic, [Record(b"b2")], dedup_id=b"\0\xff")
        results = pickle.loads(pickle.dumps(first + second + third))
        self.assertEqual([offset for _, offset in results], [0, 1, 0, 2, 3, 3, 1])
        self.assertEqual([one.duplicate for one in results], [False, False, True, False, False, True, True])
        self.assertEqual(await self.stored(), [b"a", b"b", b"plain", b"other key"])
        self.assertEqual((await self.client.describe_topic(self.topic)).partitions[0].backlog.duplicates, 3)
        for records in (numbered(2), again[:1]):
            with self.assertRaisesRegex(ValueError, "one record without an id"):
                await self.client.produce(self.topic, records, dedup_id="x")

    async def test_a_record_that_was_read_is_produced_without_its_id(self):
        await self.client.produce(self.topic, [Record(b"", dedup_id="a", headers={"h": "1"})])
        ((read, _, _),) = await self.client.consume(self.topic, wait_ms=60_000)
        again = [read, read._replace(delay_ms=1), read._replace(dedup_id=read.dedup_id)]
        self.assertEqual([one.duplicate for one in await self.client.produce(self.topic, again)], [False, False, True])
        stored = [(one.record.dedup_id, dict(one.record.headers)) async for one in self.client.replay(self.topic, 0)]
        self.assertEqual(stored, [(b"a", {"h": b"1"}), (None, {"h": b"1"}), (None, {"h": b"1"})])

    async def test_an_id_past_its_bounds_is_refused_alone(self):
        with self.assertRaises(ProduceError) as raised:
            await self.client.produce(self.topic, [Record(b"", dedup_id=bytes(n)) for n in (0, 1, 128, 129, 33 << 20)])
        codes = [getattr(one, "code", "stored") for one in raised.exception.results]
        self.assertEqual(codes, ["invalid", "stored", "stored", "invalid", "tooLarge"])
        # These fit a call until their ids are counted.
        await self.client.produce(self.topic, [Record(bytes(65_536 - 100), dedup_id=f"{n:0128}") for n in range(64)])
        self.assertEqual(len(await self.stored()), 2 + 64)

    async def stored_after_a_lost_answer(self, records, **options):
        relay = await self.start_relay()
        client = self.connect([relay.address], call_s=120, **options)
        await client._current_state().produce_router.choose_owner(self.topic, [])  # connects, and looks the owners up
        relay.lose_answers()
        producing = asyncio.create_task(client.produce(self.topic, records))
        while len(await self.stored()) < len(records) and not producing.done():
            await asyncio.sleep(0.02)
        relay.cut()
        results = await producing
        self.assertEqual(client.repeated["unknownOutcome"], len(records))
        return [one.duplicate for one in results], await self.stored()

    async def test_a_lost_answer_stores_only_those_without_an_id_twice(self):
        outcome = await self.stored_after_a_lost_answer([Record(b"id", dedup_id="a"), Record(b"none")])
        self.assertEqual(outcome, ([True, False], [b"id", b"none", b"none"]))

    async def test_a_lost_answer_stores_nothing_twice_with_random_ids(self):
        records = [Record(b"same")] * 2 + [Record(b"own", dedup_id="a")]
        outcome = await self.stored_after_a_lost_answer(records, dedup_ids=True)
        self.assertEqual(outcome, ([True] * 3, [b"same", b"same", b"own"]))
        with narad.BlockingClient(self.servers[:1], dedup_ids=True) as client:
            self.assertEqual([one.duplicate for one in client.produce(self.topic, records)], [False, False, True])
        ids = {one.record.dedup_id async for one in self.client.replay(self.topic, 0)}
        self.assertEqual(len(ids - {None}), 5)

    async def test_an_id_without_a_key_has_one_partition_at_every_node(self):
        topic, records = f"{self.topic}-3", [Record(b"%d" % n, dedup_id=f"{n}") for n in range(30)]
        await self.client.create_topic(topic, 3)
        for server in self.servers:
            await self.connect([server]).produce(topic, records)
        await self.until_settled(topic)

        partitions = (await self.client.describe_topic(topic)).partitions
        self.assertEqual(sum(one.backlog.duplicates for one in partitions), 2 * 30)
        self.assertEqual(sum(one.hwm for one in partitions), 30)

    async def test_the_settings(self):
        topic = f"{self.topic}-ordered"
        views = [
            await self.client.describe_topic(self.topic),
            await self.client.create_topic(topic, 1, ordered=True, dedup_window=timedelta(minutes=10)),
            await self.client.alter_topic(topic, dedup_window_ms=1_000),
            await self.client.describe_topic(topic),
        ]
        settings = [(one.settings.ordered, one.settings.dedupWindowMs) for one in views]
        self.assertEqual(settings, [(False, 300_000), (True, 600_000), (True, 1_000), (True, 1_000)])
        with self.assertRaisesRegex(narad.NaradError, "cannot be changed"):
            await self.client.alter_topic(topic, ordered=False)
        with self.assertRaisesRegex(TypeError, "dedup_window_ms takes a number"):
            await self.client.alter_topic(topic, dedup_window=600)
