"""Workers follow their records to the owner, and records with a key go there."""

import asyncio
import os
import sys
from collections import Counter

from support import CLUSTER, PROGRAMS, Case, Relay, numbered, run, until

import narad
from narad._client.owners import partition_for_key
from narad._connection.roster import address


class OnePartition(Case):
    async def test_every_worker_leaves_a_node_that_only_relays(self):
        python = [sys.executable, PROGRAMS / "case_worker.py"]
        for command in [os.environ["NARAD_CASE_WORKER"]], [*python, "asyncio"], [*python, "blocking"]:
            relay = Relay()
            await relay.start(self.servers[1])
            self.addCleanup(relay.refuse)
            await self.client.produce(self.topic, [narad.Record(b"ok " + bytes(10_000))] * 800)

            environment = {**os.environ, "NARAD_SERVER": relay.address, "AHEAD": "0"}
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(*command, self.topic, env=environment, stdout=pipe)
            try:
                runs = [await process.stdout.readline() for _ in range(800)]
            finally:
                process.terminate()
                await process.wait()

            self.assertEqual(len(set(runs)), 800)
            self.assertLess(relay.passed_bytes, 600 * 10_000, command)
        self.assertEqual(await self.frontier(), 3 * 800)


class ThreePartitions(Case):
    partitions = 3

    async def fill(self, records):
        for partition in range(3):
            await self.client.produce(self.topic, numbered(records), partition)
        while any(one.hwm < records for one in (await self.client.describe_topic(self.topic)).partitions):
            await asyncio.sleep(0.05)

    async def test_behind_a_proxy_no_partition_starves(self):
        async def handle(delivery):
            partitions.append(delivery.lease.partition)
            if len(partitions) == 3 * 4_000:
                stop.set()

        partitions, stop = [], asyncio.Event()
        await self.fill(4_000)
        relay = await self.start_relay()
        await self.connect([relay.address]).work(self.topic, handle, concurrency=4, stop=stop, ahead=8)

        self.assertEqual(Counter(partitions), dict.fromkeys(range(3), 4_000))
        self.assertEqual(set(partitions[: len(partitions) - partitions[::-1].index(0)]), {0, 1, 2})
        described = await self.client.describe_topic(self.topic)
        self.assertEqual([one.frontier for one in described.partitions], [4_000] * 3)

    async def test_an_owner_that_hangs_under_the_workers_poll_holds_up_no_other(self):
        async def handle(delivery):
            runs[delivery.lease.partition] += 1
            if delivery.lease.partition == away.index and is_followed() and not paused:
                paused.append(await run(CLUSTER, "pause", away.owner))

        def is_followed():
            line = client._here().follower.lines.by_address.get(addresses[away.owner])
            return line and line.open_connection()

        members = await self.client.members()
        addresses = {one.id: address(one.addr) for one in members}
        leader = next(one.id for one in members if one.role == "leader")
        away = next(one for one in (await self.client.describe_topic(self.topic)).partitions[1:] if one.owner != leader)

        await self.fill(1_500)
        runs, paused, stop = Counter(), [], asyncio.Event()
        client = self.connect(self.servers[:1], call_s=600)
        worker = asyncio.create_task(client.work(self.topic, handle, stop=stop, ahead=0))
        try:
            await until(lambda: paused and all(runs[at] >= 1_500 for at in range(3) if at != away.index))
        finally:
            await run(CLUSTER, "resume", away.owner)
            stop.set()
            await worker

    async def test_records_with_a_key_or_an_id_go_to_their_owner(self):
        self.patch("narad._client.owners._REACH_S", 60)  # a busy machine must not look like an owner that is away
        await self.fill(1)
        keys = [bytes([at]) * at for at in range(40)]
        records = [narad.Record(b"", key) for key in keys] + [narad.Record(b"", dedup_id=key) for key in keys[1:]]

        with narad.BlockingClient(self.servers[:1]) as plain:
            singly = [plain.produce(self.topic, [record])[0] for record in records]
            for placed in singly, plain.produce(self.topic, records), await self.client.produce(self.topic, records):
                wanted = [partition_for_key(key, 3) for key in keys + keys[1:]]
                self.assertEqual([one.partition for one in placed], wanted)
