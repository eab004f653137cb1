"""Listing the keys of a topic, and purging one of them."""

import asyncio

from support import Case, MockNode, server_before

import narad

BINARY = b"\xff\x00&"


def keyed(*keys):
    return [narad.Record(b"job", key) for key in keys]


class Mock(MockNode):
    """Never reaches n2."""

    purges = 0

    async def listKeys_context(self, context):
        context.results.keys = [{"ready": 2}, {"key": b"", "ready": 1}]
        context.results.unindexed = 5
        context.results.unreached = [{"node": "n2", "reason": "it is dead"}]

    async def purgeKey_context(self, context):
        self.purges += 1
        context.results.records = 7
        context.results.remaining = 100
        context.results.unreached = [{"node": "n2", "reason": "it is dead"}]


class WithoutKeys(server_before("listKeys")):
    info_context = MockNode.info_context


class Keys(Case):
    settings = {"fair": True, "visibility_ms": 3_600_000}

    async def ready(self):
        return [(row.key, row.ready) for row in (await self.client.keys(self.topic)).keys]

    async def test_a_row_counts_each_state(self):
        await self.client.produce(self.topic, keyed(b"ann") * 6)
        leased = await self.client.consume(self.topic, 3)
        await self.client.nack(self.topic, leased[:1], 3_600_000)

        listed = await self.client.keys(self.topic)
        (row,) = listed.keys
        self.assertEqual((type(listed), type(row)), (narad.Keys, narad.KeyJobs))
        self.assertEqual((row.partition, row.ready, row.inFlight, row.delayed + listed.unindexed), (0, 3, 2, 1))

    async def test_max_keys_bounds_the_rows(self):
        await self.client.produce(self.topic, keyed(b"ann", b"bob", b"bob"))
        self.assertEqual([row.key for row in (await self.client.keys(self.topic, 1)).keys], [b"bob"])
        for max_keys in 0, 101:
            with self.assertRaisesRegex(narad.NaradError, "invalid"):
                await self.client.keys(self.topic, max_keys)

    async def test_a_blocking_client_purges_only_the_listed_key(self):
        def purge_largest(client):
            key = client.keys(self.topic).keys[0].key
            return [client.purge_key(self.topic, key, dry_run=dry_run) for dry_run in (True, False)]

        await self.client.produce(self.topic, keyed(BINARY, b"ann", BINARY))
        with narad.BlockingClient(self.servers) as client:
            self.assertEqual(await asyncio.to_thread(purge_largest, client), [2, 2])
        self.assertEqual([one.record.key for one in await self.client.consume(self.topic)], [b"ann"])

    async def test_a_key_must_be_bytes_and_not_empty(self):
        for key in "ann", None:
            with self.assertRaisesRegex(TypeError, "key must be bytes"):
                await self.client.purge_key(self.topic, key)
        with self.assertRaisesRegex(narad.NaradError, "invalid"):
            await self.client.purge_key(self.topic, b"")

    async def test_a_plain_topic_refuses_both(self):
        plain = await self.new_topic("plain")
        for call in self.client.keys, lambda topic: self.client.purge_key(topic, b"ann"):
            with self.assertRaises(narad.NaradError) as raised:
                await call(plain)
            self.assertEqual(raised.exception.code, "refused")

    async def test_a_purge_is_not_resent_after_a_lost_answer(self):
        relay = await self.start_relay()
        client = self.connect([relay.address])
        await client.produce(self.topic, keyed(b"ann"))

        relay.lose_answers()
        purge = asyncio.create_task(client.purge_key(self.topic, b"ann"))
        while await self.ready():
            await asyncio.sleep(0.02)
        await self.client.produce(self.topic, keyed(b"ann"))
        relay.cut()

        with self.assertRaises(narad.NaradError) as raised:
            await purge
        self.assertIn(raised.exception.code, narad.UNKNOWN)
        self.assertEqual(await self.ready(), [(b"ann", 1)])

    async def test_a_purge_that_misses_a_node_fails_once(self):
        node = Mock()
        async with await self.connect_to_mock(node) as client:
            with self.assertRaisesRegex(narad.NaradError, "7 records are purged, but n2 is left out: it is dead"):
                await client.purge_key("any", b"ann")
        self.assertEqual(node.purges, 1)

    async def test_a_purge_that_goes_on_says_so(self):
        async with await self.connect_to_mock(Mock()) as client:
            with self.assertRaises(narad.NaradError) as raised:
                await client.purge_key("any", b"ann")
        self.assertEqual(raised.exception.detail, "purge_running")

    async def test_a_listing_tells_what_it_leaves_out(self):
        async with await self.connect_to_mock(Mock()) as client:
            listed = await client.keys("any")
        self.assertEqual((listed.unindexed, [one.node for one in listed.unreached]), (5, ["n2"]))

    async def test_no_key_is_not_the_empty_key(self):
        async with await self.connect_to_mock(Mock()) as client:
            self.assertEqual([row.key for row in (await client.keys("any")).keys], [None, b""])

    async def test_a_method_that_the_node_lacks_is_unsupported(self):
        async with await self.connect_to_mock(WithoutKeys()) as client:
            for call in client.keys, lambda topic: client.purge_key(topic, b"ann"):
                with self.assertRaisesRegex(narad.NaradError, "unsupported"):
                    await call("any")
