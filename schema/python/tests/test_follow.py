"""Workers follow their records to the owner, and records with a key go there."""

import asyncio
import os
import sys
from collections import Counter

from support import CLUSTER, PROGRAMS, Case, Relay, numbered, run, until

import narad
from narad._client.owners import partition_for_key
from narad._connection.known_nodes import parse_address


class OnePartition(Case):
    async def work_until_left(self, relay, process, command):
        """Returns the runs. Jobs go on through the relay for as long as the worker dials."""
        runs = []
        for _ in range(100):
            before_bytes = relay.passed_bytes
            await self.client.produce(self.topic, [narad.Record(b"ok " + bytes(10_000))] * 200)
            runs += [await process.stdout.readline() for _ in range(200)]
            if relay.passed_bytes - before_bytes < 100 * 10_000:
                return runs
        self.fail(f"{command} stays at the node that relays")

    async def test_every_worker_leaves_a_node_that_only_relays(self):
        jobs = 0
        python = [sys.executable, PROGRAMS / "case_worker.py"]
        for command in [os.environ["NARAD_CASE_WORKER"]], [*python, "asyncio"], [*python, "blocking"]:
            relay = Relay()
            await relay.start(self.servers[1])
            self.addCleanup(relay.refuse)

            environment = {**os.environ, "NARAD_SERVER": relay.address, "AHEAD": "0"}
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(*command, self.topic, env=environment, stdout=pipe)
            try:
                runs = await self.work_until_left(relay, process, command)
            finally:
                process.terminate()
                await process.wait()

            self.assertEqual(len(set(runs)), len(runs))
            jobs += len(runs)
        self.assertEqual(await self.frontier(), jobs)


class WithBacklog(Case):
    partitions = 3

    async def fill(self, records):
        self.produced = [records] * 3
        for partition in range(3):
            await self.client.produce(self.topic, numbered(records), partition)
        await self.until_settled()

    async def refill(self, partition):
        """Replaces a job, so that no backlog runs out however quick the worker is."""
        self.produced[partition] += 1
        await self.client.produce(self.topic, numbered(1), partition)


class ThreePartitions(WithBacklog):
    async def test_behind_a_proxy_no_partition_starves(self):
        async def handle(delivery):
            runs[delivery.lease.partition].append(delivery.lease.offset)
            if not all(runs):
                await self.refill(delivery.lease.partition)

        runs, stop = [[], [], []], asyncio.Event()
        await self.fill(1_000)
        relay = await self.start_relay()
        client = self.connect([relay.address])
        worker = asyncio.create_task(client.work(self.topic, handle, concurrency=4, stop=stop, ahead=8))
        try:
            await until(lambda: all(runs))
            await until(lambda: sum(map(len, runs)) >= sum(self.produced))
        finally:
            stop.set()
            await worker

        self.assertEqual(list(map(sorted, runs)), [list(range(count)) for count in self.produced])
        described = await self.client.describe_topic(self.topic)
        self.assertEqual([one.frontier for one in described.partitions], self.produced)

    async def test_records_with_a_key_or_an_id_go_to_their_owner(self):
        self.patch("narad._client.owners._OWNER_WAIT_S", 60)  # a busy machine must not look like an owner that is away
        await self.fill(1)
        keys = [bytes([at]) * at for at in range(40)]
        records = [narad.Record(b"", key) for key in keys] + [narad.Record(b"", dedup_id=key) for key in keys[1:]]

        with narad.BlockingClient(self.servers[:1]) as plain:
            singly = [plain.produce(self.topic, [record])[0] for record in records]
            for placed in singly, plain.produce(self.topic, records), await self.client.produce(self.topic, records):
                wanted = [partition_for_key(key, 3) for key in keys + keys[1:]]
                self.assertEqual([one.partition for one in placed], wanted)


class HungOwner(WithBacklog):
    is_steady = False

    async def test_an_owner_that_hangs_under_the_workers_poll_holds_up_no_other(self):
        async def handle(delivery):
            runs[delivery.lease.partition] += 1
            if paused:
                return
            if delivery.lease.partition == away.index and is_followed():
                paused.append(await run(CLUSTER, "pause", away.owner))
            else:
                await self.refill(delivery.lease.partition)

        def is_followed():
            line = client._current_state().channel_pool.by_address.get(addresses[away.owner])
            return line and line.current_connection()

        members = await self.client.members()
        addresses = {one.id: parse_address(one.addr) for one in members}
        leader = next(one.id for one in members if one.role == "leader")
        away = next(one for one in (await self.client.describe_topic(self.topic)).partitions[1:] if one.owner != leader)

        await self.fill(500)
        runs, paused, stop = Counter(), [], asyncio.Event()
        client = self.connect(self.servers[:1], call_s=600)
        worker = asyncio.create_task(client.work(self.topic, handle, stop=stop, ahead=0))
        try:
            await until(lambda: paused and all(runs[at] >= self.produced[at] for at in range(3) if at != away.index))
        finally:
            await run(CLUSTER, "resume", away.owner)
            stop.set()
            await worker
