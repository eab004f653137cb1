"""A job that kills its worker ends in the dead letters, alone."""

import asyncio
import pickle

from support import HOSTED, PROGRAMS, Case, numbered, rounds_of_extensions, until

import narad


class Poison(Case):
    async def limited(self, name, max_deliveries, records):
        """A topic, and its dead-letter topic."""
        topic, dead = await self.new_topic(name, records), await self.new_topic(f"{name}-dead")
        await self.client.alter_topic(topic, max_deliveries=max_deliveries, dead_letter=dead)
        return topic, dead

    async def check(self, kind, max_deliveries, concurrency):
        records = numbered(concurrency - 1)
        records.insert(concurrency // 2, narad.Record(b"poison"))
        topic, dead = await self.limited(f"{kind}{max_deliveries}", max_deliveries, records)
        deaths = []
        while await self.frontier(topic) < len(records) and len(deaths) <= max_deliveries:
            program = await self.start(PROGRAMS / "poison.py", kind, topic, str(concurrency), **HOSTED)
            line = asyncio.create_task(program.line())
            while not line.done() and await self.frontier(topic) < len(records):
                await asyncio.wait([line], timeout=0.2)
            if line.done():
                deaths.append(int(line.result()))
                await program.ended(9)
            else:
                await program.kill()
                self.assertEqual(await line, "")
        self.assertEqual(deaths, list(range(1, max_deliveries + 1)), kind)
        await self.until_settled(topic, dead)
        self.assertEqual([one.record.value async for one in self.client.replay(dead, 0)], [b"poison"], kind)

    async def test_a_death_at_once_is_counted(self):
        await asyncio.gather(*(self.check(kind, 2, 1) for kind in ("asyncio", "plain", "gevent")))

    async def test_the_neighbours_survive(self):
        cases = [("asyncio", 2), ("plain", 3), ("gevent", 2)]
        await asyncio.gather(*(self.check(kind, max_deliveries, 8) for kind, max_deliveries in cases))

    async def suspect(self):
        """A topic whose one record is out on its last lease but one, and a call that lets that lease run out."""
        topic, _ = await self.limited("s", 2, [narad.Record(b"suspect")])
        (first,) = await self.client.consume(topic, wait_ms=60_000)
        self.assertFalse(first.alone)
        return topic, lambda: self.client.extend(topic, [first], 1)

    async def test_alone_is_no_item_of_the_tuple(self):
        topic, expire = await self.suspect()
        await expire()
        (delivery,) = await self.client.consume(topic, wait_ms=60_000)
        (_value, _key, _time_ms), _lease, deliveries = delivery
        self.assertEqual((deliveries, delivery.alone, pickle.loads(pickle.dumps(delivery)).alone), (2, True, True))

    async def in_flight(self, topic):
        return (await self.client.describe_topic(topic)).partitions[0].backlog.inFlight

    async def test_it_waits_for_all_workers_of_the_client(self):
        topic, expire = await self.suspect()
        stop, finish, begun, beside = asyncio.Event(), asyncio.Event(), [], []

        async def handle(delivery):
            begun.append((delivery.record.value, delivery.deliveries))
            if delivery.alone:
                await rounds_of_extensions(3)  # so two of one worker
                beside.extend([await self.in_flight(self.topic), await self.frontier()])
            await finish.wait()

        options = {"concurrency": 2, "visibility_ms": 1_000, "stop": stop}
        await self.client.produce(self.topic, [narad.Record(b"slow")])
        workers = asyncio.gather(*(self.client.work(one, handle, **options) for one in (topic, self.topic)))
        await until(lambda: begun)
        await expire()
        await until(lambda: self.client._isolation.held)
        await self.client.produce(self.topic, [narad.Record(b"meanwhile")])
        self.assertEqual(await self.client.consume(topic, wait_ms=1_500), [], "its lease was not kept")
        finish.set()
        await until(lambda: len(begun) == 3)
        stop.set()
        await workers
        self.assertEqual((begun, beside), ([(b"slow", 1), (b"suspect", 2), (b"meanwhile", 1)], [0, 1]))

    async def test_a_stop_gives_it_back_unread(self):
        topic, expire = await self.suspect()
        stop, begun = asyncio.Event(), []

        async def handle(delivery):
            begun.append(delivery.record.value)
            await stop.wait()

        await self.client.produce(topic, numbered(1))
        worker = asyncio.create_task(self.client.work(topic, handle, concurrency=2, stop=stop))
        await until(lambda: begun)
        await expire()
        await until(lambda: self.client._isolation.held)
        stop.set()
        await worker
        (back,) = await self.client.consume(topic)
        self.assertEqual((begun, back.record.value, back.deliveries, back.alone), ([b"0"], b"suspect", 2, True))
