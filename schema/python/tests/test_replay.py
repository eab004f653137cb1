"""A partition read as a log: its end, its gaps, and following it."""

import asyncio
import pickle

from support import Case, numbered

import narad
from narad._client.replay import LAST_OFFSET, Page, ReplayCursor


def cursor(start=0, follow=False):
    return ReplayCursor("t", 0, start, LAST_OFFSET, 0, follow)


class Cursor(Case):
    async def test_damage_is_raised_after_the_intact_records(self):
        reading = cursor()
        self.assertEqual(reading.accept(Page(["first", "last"], 9, 0, 20, 7)), ["first", "last"])
        with self.assertRaises(narad.GapError) as caught:
            reading.has_more()
        self.assertEqual((caught.exception.code, caught.exception.next_offset), ("corrupt", 9))

    async def test_offsets_that_compaction_has_freed_are_no_gap(self):
        reading = cursor(3)
        reading.accept(Page([], 9, 0, 9, 0))
        self.assertFalse(reading.has_more())

    async def test_a_gap_survives_pickling(self):
        with self.assertRaises(narad.GapError) as caught:
            cursor(10).accept(Page([], 400, 400, 400, 0))
        copy = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((copy.next_offset, copy.detail), (400, "records_deleted"))


class Replay(Case):
    async def test_a_deleted_offset_says_where_to_go_on(self):
        await self.client.produce(self.topic, numbered(20))
        await self.client.ack(self.topic, await self.client.consume(self.topic))
        while (await self.client.describe_topic(self.topic)).partitions[0].start < 20:
            await (await self.client.connected()).trimTopic(self.topic)

        with self.assertRaises(narad.GapError) as caught:
            [one async for one in self.client.replay(self.topic, 0, 10)]
        self.assertEqual(caught.exception.next_offset, 20)
        self.assertEqual(await self.stored(), [])

    async def test_a_replay_does_not_read_what_it_has_produced(self):
        await self.client.produce(self.topic, [narad.Record(bytes(600_000))] * 3)

        offsets = []
        async for offset, record in self.client.replay(self.topic, 0):
            offsets.append(offset)
            await self.client.produce(self.topic, [record])
        self.assertEqual(offsets, [0, 1, 2])

    async def test_a_time_leaves_out_an_older_record_after_a_newer_one(self):
        times = [1_700_000_000_000 + step for step in (1, 3, 2, 4)]
        await self.client.produce(self.topic, [narad.Record(b"job", time_ms=ms) for ms in times])

        kept = [one.offset async for one in self.client.replay(self.topic, 0, from_time_ms=times[1])]
        self.assertEqual(kept, [1, 3])

    async def test_a_follower_gets_each_new_record(self):
        following = self.client.replay(self.topic, 0, follow=True)
        for offset in range(3):
            waiting = asyncio.ensure_future(following.__anext__())
            await self.client.produce(self.topic, numbered(1))
            self.assertEqual((await waiting).offset, offset)
        await following.aclose()

    async def test_a_blocking_follower_stops_at_its_end(self):
        def follow():
            with narad.BlockingClient(self.servers) as client:
                return [one.offset for one in client.replay(self.topic, 0, end=2, follow=True)]

        following = asyncio.ensure_future(asyncio.to_thread(follow))
        for _ in range(3):
            await self.client.produce(self.topic, numbered(1))
        self.assertEqual(await following, [0, 1])

    async def test_a_follower_of_a_topic_that_was_created_again_is_told(self):
        await self.client.produce(self.topic, numbered(1))
        following = self.client.replay(self.topic, 0, follow=True)
        await following.__anext__()

        await self.client.delete_topic(self.topic)
        await self.client.create_topic(self.topic, partitions=1)
        await self.client.produce(self.topic, numbered(3))

        with self.assertRaises(narad.GapError) as caught:
            await following.__anext__()
        self.assertEqual((caught.exception.detail, caught.exception.next_offset), ("topic_replaced", 0))

    async def test_a_follower_beyond_the_end_is_told(self):
        with self.assertRaises(narad.GapError) as caught:
            await self.client.replay(self.topic, 0, 5, follow=True).__anext__()
        self.assertEqual((caught.exception.detail, caught.exception.next_offset), ("beyond_end", 0))
