"""Headers and due times."""

import asyncio
import copy
import pickle
import time
import unittest
from datetime import datetime, timedelta, timezone
from types import SimpleNamespace

from support import Case, numbered

import narad
from narad import ProduceError, Record

HOUR_MS = 3_600_000
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def whole(record):
    return type(record), tuple(record), dict(record.headers), record.delay_ms, record.at_ms


class ExtrasOfTheTuple(unittest.TestCase):
    def test_a_record_stays_a_tuple_of_three(self):
        for record in (Record(b"v", b"k", 7), Record(b"v", b"k", 7, headers={"a": "1"}, delay_ms=5)):
            value, key, time_ms = record
            self.assertEqual((record, len(record), record[2]), ((value, key, time_ms), 3, 7))
            self.assertEqual(hash(record), hash((b"v", b"k", 7)))
            self.assertEqual(record._asdict(), {"value": b"v", "key": b"k", "time_ms": 7})
            self.assertEqual(whole(record._replace(key=None)), (Record, (b"v", None, 7), *whole(record)[2:]))
            pickled = [pickle.loads(pickle.dumps(record, protocol)) for protocol in range(pickle.HIGHEST_PROTOCOL + 1)]
            for twin in (copy.copy(record), copy.deepcopy(record), *pickled):
                self.assertEqual(whole(twin), whole(record))
            self.assertEqual(whole(eval(repr(record))), whole(record))
        self.assertEqual(repr(Record._make([b"v", None, 0])), "Record(value=b'v', key=None, time_ms=0)")
        self.assertEqual(whole(record._replace(at_ms=9))[2:], ({"a": b"1"}, 0, 9))
        self.assertEqual(whole(record._replace(headers=None))[2:], ({}, 5, 0))

    def test_a_plain_record_is_pickled_as_in_earlier_releases(self):
        earlier = b"\x80\x03cnarad._records\nRecord\nq\x00C\x01vq\x01NK\x07\x87q\x02\x81q\x03."
        self.assertEqual(pickle.dumps(Record(b"v", None, 7), 3), earlier)

    def test_times_are_rounded_up(self):
        self.assertEqual(Record(b"", delay=timedelta(seconds=1, microseconds=1)).delay_ms, 1_001)
        at = (EPOCH + timedelta(days=20_000, microseconds=1)).astimezone(timezone(timedelta(hours=5)))
        self.assertEqual(Record(b"", at=at).at_ms, 20_000 * 24 * HOUR_MS + 1)

    def test_mistakes_are_refused_at_once(self):
        for error, words, options in (
            (ValueError, "time zone", {"at": datetime(2030, 1, 1)}),
            (ValueError, "negative", {"delay": timedelta(seconds=-1)}),
            (ValueError, "surrogate", {"headers": {"\udc80": ""}}),
            (TypeError, "delay_ms takes a number", {"delay": 600}),
            (TypeError, "at_ms must be a number", {"at_ms": "tomorrow"}),
            (TypeError, "not both", {"delay": timedelta(0), "delay_ms": 1}),
            (TypeError, "must be a dict", {"headers": ["a: 1"]}),
            (TypeError, "must be a str", {"headers": {b"a": "1"}}),
            (TypeError, "'a' must be str, bytes", {"headers": {"a": None}}),
            (TypeError, "no argument 'header'", {"header": {}}),
        ):
            with self.assertRaisesRegex(error, words):
                Record(b"", **options)


class Extras(Case):
    async def replayed(self):
        return [one.record async for one in self.client.replay(self.topic, 0)]

    async def test_headers_reach_every_reader(self):
        given = {"trace": "größe", "größe": b"\0\xff", "empty": "", "view": memoryview(b"abcd")}
        wanted = [("trace", "größe".encode()), ("größe", b"\0\xff"), ("empty", b""), ("view", b"abcd")]
        foreign = SimpleNamespace(value=b"foreign", key=None, time_ms=0, headers=[("of", "another library")])
        at_ms = int(time.time() * 1000) - HOUR_MS
        records = [Record(bytes(1 << 20), headers=given), Record(b"plain"), foreign, Record(b"due", at_ms=at_ms)]
        given.clear()
        stop, worked = asyncio.Event(), []

        async def handle(delivery):
            worked.append(delivery.record)
            if len(worked) == len(records):
                stop.set()

        # This node is not the owner, so all is forwarded.
        with narad.BlockingClient(self.servers[1:2]) as client:
            client.produce(self.topic, records)
            leased = []
            while len(leased) < len(records):
                leased += client.consume(self.topic, wait_ms=60_000)
            client.nack(self.topic, leased, unread=True)
            forwarded = [one.record for one in client.replay(self.topic, 0)]
        await asyncio.wait_for(self.client.work(self.topic, handle, stop=stop), 60)
        consumed = [record for record, _, _ in pickle.loads(pickle.dumps(leased))]
        for read in (consumed, worked, forwarded, await self.replayed()):
            extras = {one.value[:7]: (list(one.headers.items()), one.at_ms) for one in read}
            self.assertEqual(
                extras, {bytes(7): (wanted, 0), b"plain": ([], 0), b"foreign": ([], 0), b"due": ([], at_ms)}
            )

    async def test_a_record_comes_when_it_is_due(self):
        began_ms = int(time.time() * 1000)
        times = [
            {"delay": timedelta(hours=1)},
            {"delay_ms": 300},
            {"delay": timedelta(milliseconds=300)},
            {"at_ms": began_ms + 300},
            {"at": EPOCH + timedelta(milliseconds=began_ms + 300)},
        ]
        await self.client.produce(self.topic, [Record(b"", **one) for one in times])
        offsets = []
        while len(offsets) < 4:
            got = await self.client.consume(self.topic, wait_ms=60_000)
            self.assertTrue(got)
            for record, lease, _ in got:
                self.assertTrue(began_ms + 300 <= record.at_ms <= time.time() * 1000 + 1, record)
                offsets.append(lease.offset)
        self.assertCountEqual(offsets, [1, 2, 3, 4])
        late = (await self.replayed())[0]
        self.assertGreaterEqual(late.at_ms, began_ms + HOUR_MS)
        await self.client.produce(self.topic, [late, late._replace(at_ms=late.at_ms)])
        self.assertEqual([one.at_ms for one in (await self.replayed())[5:]], [0, late.at_ms])

    async def test_a_record_past_a_bound_is_refused_alone(self):
        cases = [
            ("stored", {"headers": {f"{n:02}": bytes(1_022) for n in range(64)}}),
            ("tooLarge", {"headers": {f"{n}": "" for n in range(65)}}),
            ("tooLarge", {"headers": {"a": bytes(64 << 10)}}),
            ("tooLarge", {"headers": {"a": bytes(33 << 20)}}),
            ("invalid", {"headers": {"": ""}}),
            ("invalid", {"headers": {"a\0b": ""}}),
            ("invalid", {"headers": {"narad.topic": "mine"}}),
            ("invalid", {"delay": timedelta(days=366)}),
            ("invalid", {"delay_ms": 1 << 70}),
            ("invalid", {"at": EPOCH}),
            ("invalid", {"at": datetime.now(timezone.utc), "delay_ms": 1}),
            ("stored", {}),
        ]
        with self.assertRaises(ProduceError) as raised:
            await self.client.produce(self.topic, [Record(b"", **options) for _, options in cases])
        codes = [getattr(one, "code", "stored") for one in raised.exception.results]
        self.assertEqual(codes, [code for code, _ in cases])
        self.assertEqual([len(one.headers) for one in await self.replayed()], [64, 0])

    async def test_extras_count_towards_the_size_of_a_call(self):
        # Each batch fits a call until the cost of its extras is counted: of headers, of wide names, of due times.
        for count, record in (
            (64, Record(bytes(65_536 - 64 * 35), headers={f"{n:02}": "" for n in range(64)})),
            (64, Record(bytes(65_536 - 200), headers={"ö" * 128: ""})),
            (64, Record(bytes(65_536 - 9), delay_ms=1)),
        ):
            await self.client.produce(self.topic, [record] * count)
        record = Record(b"", headers={"a": bytes(60_000)})
        await asyncio.gather(*(self.client.produce(self.topic, [record]) for _ in range(80)))
        self.assertEqual(len(await self.stored()), 3 * 64 + 80)

    async def test_a_retention_says_how_many_are_not_due(self):
        async def append(records):
            await self.client.produce(self.topic, records)
            await self.until_settled()

        await append([Record(b"late", delay_ms=HOUR_MS), *numbered(2)])
        await self.move(0)  # seals the segment: a limit of bytes deletes no other
        await append([Record(b"fills the limit")])
        await self.client.consume(self.topic, wait_ms=60_000)
        expiring = (await self.client.describe_topic(self.topic, retention_bytes=1)).partitions[0].expiring
        self.assertEqual((type(expiring), expiring.records, expiring.notDue), (narad.Expiring, 3, 1))
