"""Records without a key go to every owner."""

import random
from unittest import mock

from support import CLUSTER, Case, numbered, run

import narad
from narad._client import owners, round_robin

QUARTERS = [narad.Record(bytes(1 << 18))] * 2


@mock.patch.object(owners, "_OWNER_WAIT_S", 60)  # a busy machine must not look like an owner that is away
@mock.patch.multiple(round_robin, _TURN_WAIT_S=600, _SLOW_CALL_S=600)  # nor like a slow one
class Spread(Case):
    partitions = 3

    async def asyncSetUp(self):
        await super().asyncSetUp()
        for partition in range(3):
            # This waits until the partition's log is open.
            self.assertEqual([one async for one in self.client.replay(self.topic, partition)], [])

    async def counts(self):
        return [one.hwm for one in await self.described()]

    async def described(self):
        await self.until_settled()
        return (await self.client.describe_topic(self.topic)).partitions

    async def produce(self, mib, records=QUARTERS):
        for _ in range(2 * mib):
            await self.client.produce(self.topic, records)

    async def test_owners_take_turns_of_a_mib(self):
        await self.produce(1)
        self.assertEqual(sorted(await self.counts()), [0, 0, 4])
        await self.produce(5)
        self.assertEqual(await self.counts(), [8, 8, 8])

    async def test_a_busy_owner_gets_neither_the_retry_nor_later_records(self):
        self.patch("narad._client.round_robin._SKIP_MIN_S", 600)
        self.patch("narad._client.round_robin._SKIP_MAX_S", 600)
        self.client._current_state().produce_router.routes(self.topic).round_robin.position = 0
        attempt = self.client._attempt

        async def busy_at_own_node(send, read, channel, items, **named):
            if channel in (None, self.client._channel):
                return [narad.NaradError("busy", "the disk is the limit")] * len(items)
            return await attempt(send, read, channel, items, **named)

        with mock.patch.object(self.client, "_attempt", busy_at_own_node):
            await self.produce(4)
        self.assertEqual((await self.counts(), self.client.repeated), ([0, 8, 8], {"busy": 2}))

    async def test_automatic_ids_go_around_a_busy_owner(self):
        self.patch("narad._client.round_robin._SKIP_MIN_S", 600)
        self.patch("narad._client.round_robin._SKIP_MAX_S", 600)
        client = self.connect(self.servers[:1], dedup_ids=True, give_up_s=0)
        attempt = client._attempt

        async def busy_at_first_partition(send, read, channel, items, **named):
            if owners.partition_for_key(items[0]["dedupId"], 3) == 0:
                return [narad.NaradError("busy", "the disk is the limit")] * len(items)
            return await attempt(send, read, channel, items, **named)

        with mock.patch.object(client, "_attempt", busy_at_first_partition):
            with self.assertRaises(narad.ProduceError):
                await client.produce(self.topic, numbered(60))
            await client.produce(self.topic, numbered(60))

    async def test_clients_that_send_little_begin_at_any_owner(self):
        self.addCleanup(random.seed)
        for _ in range(60):
            random.seed(1)  # as a program does that wants repeatable results
            async with narad.Client(self.servers[:1]) as client:
                await client.produce(self.topic, numbered(1))
            if all(await self.counts()):
                return
        self.fail(await self.counts())

    async def test_a_long_turn_follows_its_partition(self):
        routes = self.client._current_state().produce_router.routes(self.topic)
        routes.round_robin.position = 1
        await self.client.produce(self.topic, numbered(1))
        await self.move(1)

        routes.looked_up_at -= 60
        await self.client.produce(self.topic, numbered(1))
        self.assertEqual(routes.layout.owners[1].id, (await self.described())[1].owner)

    async def test_an_address_that_leads_to_another_cluster_gets_nothing(self):
        with mock.patch.object(self.client._channel.known_nodes, "try_register", return_value=False):
            await self.produce(4)
        self.assertEqual(await self.counts(), [16, 0, 0])

    async def test_the_own_node_takes_the_share_of_an_owner_that_is_away(self):
        await self.produce(4)
        partitions = await self.described()
        leader = next(member.id for member in await self.client.members() if member.role == "leader")
        away = next(one for one in partitions[1:] if one.owner != leader)
        await run(CLUSTER, "kill", away.owner)
        try:
            await self.produce(3)
        finally:
            await run(CLUSTER, "restart", away.owner)
        counts = await self.counts()
        self.assertEqual((sum(counts), counts[away.index]), (28, away.hwm))
