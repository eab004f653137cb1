"""No job runs twice for a restart or a move, and an owner that is away holds up only its own."""

import asyncio
import contextlib
import http.client
import logging
import os
import ssl
import threading
from pathlib import Path
from unittest import mock

from support import CERTS, CLUSTER, Case, numbered, run, until

import narad

#: Workers extend after a third of this. The rest has to outlast a restart of their node on a busy machine.
LEASE_MS = 10_000


def has_saved_leases(node: str) -> bool:
    ports = Path(os.environ["NARAD_CLUSTER"], "nodes", node, "ports").read_text()
    address = dict(line.split("=") for line in ports.split())["http"]
    token = Path(os.environ["NARAD_TOKEN_FILE"]).read_text().strip()
    context = ssl.create_default_context(cafile=CERTS / "ca.crt")

    with contextlib.closing(http.client.HTTPSConnection(address, context=context)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
        return b"\nnarad_unwritten_frontiers 0\n" in connection.getresponse().read()


class WithOwnerAway(Case):
    partitions = 3

    async def asyncSetUp(self):
        await super().asyncSetUp()
        logging.getLogger("narad").addHandler(logging.NullHandler())
        owners = [one.owner for one in (await self.client.describe_topic(self.topic)).partitions]
        leader = next(member.id for member in await self.client.members() if member.role == "leader")
        #: A node that is neither the client's nor the leader, and a partition that it owns.
        self.away = next(owner for owner in owners if owner not in (owners[0], leader))
        self.its = owners.index(self.away)

    async def frontiers(self):
        return [one.frontier for one in (await self.client.describe_topic(self.topic)).partitions]


class Outage(WithOwnerAway):
    async def crash(self) -> None:
        while not await asyncio.to_thread(has_saved_leases, self.away):
            await asyncio.sleep(0.1)
        await run(CLUSTER, "kill", self.away)

    async def test_jobs_run_once_through_a_move_and_restarts(self):
        begun, lost, finish = [], [], [threading.Event() for _ in range(4)]
        stop, stop_plain = asyncio.Event(), threading.Event()
        # These calls would give up long before the owner is back.
        client, plain = self.connect(self.servers, give_up_s=0.2), narad.BlockingClient(give_up_s=0.2)
        for cleanup in (plain.close, stop_plain.set, *(event.set for event in finish)):
            self.addCleanup(cleanup)

        def handle_plain(delivery):
            begun.append(delivery.lease[:2])
            finish[delivery.lease.offset % 4].wait()
            lost.append(delivery.lease_lost)

        async def handle(delivery):
            begun.append(delivery.lease[:2])
            await until(finish[delivery.lease.offset % 4].is_set)
            lost.append(delivery.lease_lost)

        async def produce(count):
            for partition in range(3):
                await self.client.produce(self.topic, numbered(4), partition)
            await until(lambda: len(begun) == count)

        # The first is full with half of the jobs. The second has room, so it would get whatever came again.
        options = {"concurrency": 12, "visibility_ms": LEASE_MS, "stop": stop}
        workers = [asyncio.create_task(client.work(self.topic, handle, **options))]
        await produce(12)
        options = {"concurrency": 24, "visibility_ms": LEASE_MS, "stop": stop_plain}
        workers.append(asyncio.create_task(asyncio.to_thread(plain.work, self.topic, handle_plain, **options)))
        await produce(24)
        await self.move(0)
        finish[0].set()
        await run(CLUSTER, "restart", (await client.info()).id)
        finish[1].set()
        while sum(await self.frontiers()) < 6:
            await asyncio.sleep(0.05)
        await self.crash()
        try:
            await asyncio.sleep(LEASE_MS / 1_000)  # the leases' time passes
            finish[2].set()
            await until(lambda: len(lost) >= 18)
        finally:
            await run(CLUSTER, "restart", self.away)
        finish[3].set()
        while await self.frontiers() != [8] * 3:
            await asyncio.sleep(0.05)
        stop.set()
        stop_plain.set()
        await asyncio.gather(*workers)
        self.assertCountEqual(begun, [(partition, offset) for partition in range(3) for offset in range(8)])
        self.assertEqual(lost, [False] * 24)

    async def test_plain_calls_wait_for_the_owner(self):
        await self.client.produce(self.topic, numbered(3), self.its)
        done, failed, slow = await self.client.consume(self.topic, wait_ms=60_000)
        await self.crash()
        calls = asyncio.gather(
            self.client.ack(self.topic, [done]),
            self.client.nack(self.topic, [failed]),
            self.client.extend(self.topic, [slow], 600_000),
        )
        try:
            await until(lambda: sum(self.client.settled_again.values()) >= 3 or calls.done())
        finally:
            await run(CLUSTER, "restart", self.away)
        self.assertEqual(await calls, [[], [], []])
        again = await self.client.consume(self.topic, wait_ms=60_000)
        self.assertEqual([(one.lease.offset, one.deliveries) for one in again], [(1, 2)])

    async def test_a_silent_owner_holds_up_no_other_acks(self):
        async def watched(*arguments: object, **named: object) -> object:
            results = await attempt(*arguments, **named)
            ended.append(results)
            return results

        leased, ended, attempt = [], [], self.client._attempt
        for partition in (self.its, 0):
            await self.client.produce(self.topic, numbered(1), partition)
            leased.append(await self.client.consume(self.topic, wait_ms=60_000))
        await run(CLUSTER, "pause", self.away)
        try:
            with mock.patch.object(self.client, "_attempt", side_effect=watched) as attempts:
                waiting = asyncio.create_task(self.client.ack(self.topic, leased[0]))
                await until(lambda: attempts.called)
                self.assertEqual(await self.client.ack(self.topic, leased[1]), [])
            self.assertEqual(ended, [[None]], "it has waited for the end of the other call")
        finally:
            await run(CLUSTER, "resume", self.away)
        await waiting


class SuspectedOwner(WithOwnerAway):
    is_steady = False

    async def test_a_silent_owner_stalls_no_other_jobs(self):
        stop, begun = asyncio.Event(), []

        async def handle(delivery):
            begun.append(delivery.lease.partition)
            if len(begun) == 1:
                await run(CLUSTER, "pause", self.away)

        await self.client.produce(self.topic, numbered(1), self.its)
        worker = asyncio.create_task(self.client.work(self.topic, handle, visibility_ms=600_000, stop=stop))
        try:
            await until(lambda: begun)
            await self.client.produce(self.topic, numbered(20), 0)
            await until(lambda: len(begun) == 21)
            # Had the others waited for its calls, one of those would have timed out for each of them.
            self.assertLess(sum(self.client.settled_again.values()), 5)
        finally:
            await run(CLUSTER, "resume", self.away)
        while sum(await self.frontiers()) < 21:
            await asyncio.sleep(0.05)
        stop.set()
        await worker
        self.assertEqual(begun, [self.its] + [0] * 20)
