"""A lost lease is told to the handler and to the log. One whose owner is away is not lost."""

import asyncio
import contextlib
import pickle
import re
import signal
import time
from unittest import mock

from support import CLUSTER, PROGRAMS, Case, counting, numbered, rounds_of_extensions, run, until

import narad
from narad._worker.leases import LeaseKeeper, LeaseState

LOST = re.compile("has lost its lease|has no lease any more")


class Leases(Case):
    @contextlib.asynccontextmanager
    async def working(self, client, count=1, **options):
        """Yields the deliveries of `count` running handlers, and the log. The handlers return after the block."""
        begun, stop = [], asyncio.Event()

        async def handle(delivery):
            begun.append(delivery)
            await stop.wait()

        with self.assertLogs("narad") as logs:
            worker = asyncio.create_task(client.work(self.topic, handle, stop=stop, **options))
            try:
                await until(lambda: len(begun) >= count)
                yield begun, logs.output
            finally:
                stop.set()
                await worker

    def count_time_in_rounds(self):
        """Lets the leases' clock move only with the rounds of extensions, so that a stall costs no lease."""
        clock = mock.Mock(**{"monotonic.return_value": 0.0})
        begin_round = LeaseKeeper._begin_round

        def begin_later(keeper):
            clock.monotonic.return_value += keeper._interval_s
            return begin_round(keeper)

        self.patch("narad._worker.leases.time", clock)
        self.patch("narad._worker.leases.LeaseKeeper._begin_round", begin_later)

    async def told(self, delivery, log, why):
        await until(lambda: any(LOST.search(line) for line in log))
        (line,) = filter(LOST.search, log)
        self.assertRegex(line, f"{self.topic}/{delivery.lease.partition}@0 .*({why})")
        self.assertTrue(delivery.lease_lost)


class LostLeases(Leases):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        await self.client.produce(self.topic, numbered(1))

    async def test_a_delivery_stays_a_tuple_of_three(self):
        async with self.working(self.client) as ((delivery,), log):
            record, lease, deliveries = delivery
            self.assertIs(type(delivery), narad.Delivery)
            self.assertEqual(repr(delivery), f"Delivery({record=}, {lease=}, deliveries=1)")
            for same in (pickle.loads(pickle.dumps(delivery)), delivery._replace(), narad.Delivery(*delivery)):
                self.assertEqual((same, hash(same), same.lease_lost), (delivery, hash(delivery), False))
            await self.client.nack(self.topic, [delivery], 60_000)
        await self.told(delivery, log, "no lease any more")

    async def test_the_topic_is_deleted(self):
        with mock.patch("narad._worker.leases._INTERVAL_MAX_S", 0.2):
            async with self.working(self.client, visibility_ms=3_600_000) as ((delivery,), log):
                await self.client.delete_topic(self.topic)
                await self.told(delivery, log, "lost its lease.*an operator")

    async def test_the_record_comes_again_while_it_runs(self):
        async with self.working(self.client, concurrency=2, visibility_ms=3_600_000) as (begun, log):
            await self.client.nack(self.topic, begun)
            await until(lambda: len(begun) == 2)
            await self.told(begun[0], log, "received it again")
        self.assertEqual((len(log), begun[1].lease_lost, await self.frontier()), (1, False, 1))

    async def test_the_node_is_away_for_longer_than_the_lease(self):
        self.patch("narad._connection.connector.NEXT_DIAL_S", 600)  # the first address wins
        self.count_time_in_rounds()
        relay = await self.start_relay()
        client = self.connect([relay.address, self.servers[0]])
        async with self.working(client, visibility_ms=600) as ((delivery,), log):
            relay.silence()
            await until(lambda: log)
            await rounds_of_extensions(3)  # the time of one more lease
            self.assertFalse(delivery.lease_lost)
            relay.refuse()
        self.assertEqual((len(log), await self.frontier()), (1, 1), log)
        self.assertIn("still trying", log[0])

    async def test_another_consumer_gets_the_record_meanwhile(self):
        relay = await self.start_relay()
        # With a second address, the worker could fail over and extend the lease before the other consumer comes.
        client = self.connect([relay.address])
        async with self.working(client, visibility_ms=600) as ((delivery,), log):
            relay.silence()
            self.assertTrue(await self.client.consume(self.topic, wait_ms=60_000))
            relay.cut()
            await self.told(delivery, log, "lost its lease: it ran out")

    async def test_work_that_was_dropped_is_not_acked(self):
        async with self.working(self.client, visibility_ms=3_600_000) as ((delivery,), log):
            # As if the process had stood still: the node still honours the lease.
            with mock.patch("narad._worker.leases.time", monotonic=lambda: time.monotonic() + 3_600):
                self.assertTrue(delivery.lease_lost)
        await self.told(delivery, log, "not extended in time")
        self.assertEqual([one.deliveries for one in await self.client.consume(self.topic)], [2])

    async def test_the_process_stalls(self):
        program = await self.start(PROGRAMS / "stops.py", "short", self.topic)
        self.assertEqual(await program.line(), "begun")
        program.process.send_signal(signal.SIGSTOP)
        self.assertTrue(await self.client.consume(self.topic, wait_ms=60_000))
        await asyncio.sleep(0.1)
        program.say("go on")
        program.process.send_signal(signal.SIGCONT)
        self.assertEqual(await program.line(), "lost")
        self.assertEqual(len(LOST.findall(await program.ended(0))), 1)


class OwnerAway(Leases):
    partitions = 3

    async def test_the_absent_owners_leases_are_logged_and_kept(self):
        self.count_time_in_rounds()
        owners = [one.owner for one in (await self.client.describe_topic(self.topic)).partitions]
        leader = next(member.id for member in await self.client.members() if member.role == "leader")
        away = next(owner for owner in owners if owner not in (owners[0], leader))
        for partition in range(3):
            await self.client.produce(self.topic, numbered(1), partition)
        async with self.working(self.client, 3, concurrency=3, visibility_ms=3_000) as (begun, log):
            await run(CLUSTER, "pause", away)
            try:
                with counting(LeaseState, "report_unanswered") as reports:
                    await until(lambda: reports.call_count >= 2 * owners.count(away))
                # Once the owner is back, its answer would hide a lease that has run out here.
                self.assertEqual([one.lease_lost for one in begun], [False] * 3)
            finally:
                await run(CLUSTER, "resume", away)
            self.assertEqual([one.lease_lost for one in begun], [False] * 3)
        logged = [partition for partition in range(3) for line in log if f"/{partition}@0 cannot have" in line]
        self.assertEqual(logged, [partition for partition, owner in enumerate(owners) if owner == away])
        self.assertEqual(len(log), len(logged), log)
        self.assertEqual([one.frontier for one in (await self.client.describe_topic(self.topic)).partitions], [1] * 3)
