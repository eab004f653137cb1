"""Each key of an ordered topic stays in order on its way to the node."""

import asyncio
import math
from collections import defaultdict
from unittest import mock

from support import CLUSTER, Case, MockNode, run, until

from narad import ProduceError, Record


def keyed(*names, **options):
    """The first letter of a name is its key."""
    return [Record(name.encode(), name[:1].encode(), **options) for name in names]


def codes(outcome):
    return [getattr(one, "code", "stored") for one in getattr(outcome, "results", outcome)]


class Ordered(Case):
    partitions = 3
    settings = {"ordered": True}

    async def by_key(self):
        values = defaultdict(list)
        for partition in range(self.partitions):
            async for _, record in self.client.replay(self.topic, partition):
                values[record.key].append(record.value)
        return values

    @mock.patch("narad._client.order._CACHE_S", math.inf)  # so that what is lost is a produce, and no lookup
    def run(self, result=None):
        return super().run(result)

    async def test_later_calls_wait_for_one_that_is_sent_again(self):
        relay = await self.start_relay()
        client = self.connect([relay.address], call_s=120, dedup_ids=True)
        for key, lose in (("a", relay.silence), ("b", relay.lose_answers)):
            names = [f"{key}{n}" for n in range(104)]
            await client.produce(self.topic, keyed(names[0]))
            relay.swallowed = 0
            lose()
            calls = [asyncio.create_task(client.produce(self.topic, keyed(names[1])))]
            await until(lambda: relay.swallowed)
            # Small batches share calls, and a large one has its own.
            for batch in (names[2:3], names[3:103], names[103:]):
                calls.append(asyncio.create_task(client.produce(self.topic, keyed(*batch))))
            await until(lambda key=key: len(client._order._queues[self.topic, key.encode()]) == 4)
            relay.cut()
            await asyncio.gather(*calls)
            self.assertEqual((await self.by_key())[key.encode()], [name.encode() for name in names])
        self.assertEqual(client.repeated["unknownOutcome"], 2)

    async def test_an_owner_that_is_away_holds_up_only_its_keys(self):
        owners = [one.owner for one in (await self.client.describe_topic(self.topic)).partitions]
        leader = next(member.id for member in await self.client.members() if member.role == "leader")
        away = next(owner for owner in owners if owner not in (owners[0], leader))
        letters = "abcdefghijklmnopqrstuvwxyz"
        homes = [owners[one.partition] for one in await self.client.produce(self.topic, keyed(*letters))]
        its, other = letters[homes.index(away)], letters[homes.index(owners[0])]
        client = self.connect(self.servers, give_up_s=300, dedup_ids=True)
        await run(CLUSTER, "kill", away)
        try:
            batches = [keyed(f"{its}{n}", f"{other}{n}") for n in range(5)]
            calls = asyncio.gather(*(client.produce(self.topic, batch) for batch in batches))
            await until(lambda: client.repeated or calls.done())
            free = next(letter for letter, home in zip(letters, homes) if home != away and letter != other)
            await client.produce(self.topic, keyed(free))
            self.assertFalse(calls.done())
        finally:
            await run(CLUSTER, "restart", away)
        await calls
        stored = await self.by_key()
        for key in (its.encode(), other.encode()):
            self.assertEqual(stored[key], [key] + [key + b"%d" % n for n in range(5)])

    async def test_a_record_without_a_key_is_refused_alone(self):
        with self.assertRaises(ProduceError) as raised:
            await self.client.produce(self.topic, [*keyed("a0"), Record(b"no key"), *keyed("a1", "a2")])
        self.assertEqual(codes(raised.exception), ["stored", "invalid", "stored", "stored"])


class Fussy(MockNode):
    """Puts off the records that `refuses` picks, with the later ones of their keys in the call, as a node does."""

    def __init__(self, refuses):
        self.refuses, self.ordered, self.lookups, self.calls, self.stored = refuses, True, 0, [], []

    async def locate_context(self, context):
        self.lookups += 1
        context.results.topic = {"settings": {"ordered": self.ordered}}

    async def produce_context(self, context):
        self.calls.append([one.value[:2].decode() for one in context.params.records])
        held, refused = set(), []
        for record in context.params.records:
            if self.refuses(record):
                held.add(record.key)
            refused.append(record.key in held)
        self.stored += [name for name, no in zip(self.calls[-1], refused) if not no]
        context.results.results = [{"error": {"code": "unavailable"}} if no else {"accepted": None} for no in refused]

    produceFull_context = produce_context


class PartlyRefused(Case):
    async def test_no_record_overtakes_one_that_is_put_off(self):
        node = Fussy(lambda record: record.value == b"a0" and len(node.calls) < 3)
        client = await self.connect_to_mock(node)
        await client.produce("t", keyed("a0", "b0", "a1", "a2"))
        self.assertEqual(node.stored, ["b0", "a0", "a1", "a2"])

    async def test_what_waits_behind_a_failure_fails_too(self):
        node = Fussy(lambda record: record.value[:2] == b"a0")
        client = await self.connect_to_mock(node, give_up_s=0)
        large = [Record(name.ljust(3 << 20), name[:1]) for name in (b"a0", b"a1", b"b0")]
        batches = large, keyed("a2", "b1")
        outcomes = await asyncio.gather(*(client.produce("t", one) for one in batches), return_exceptions=True)
        self.assertEqual(list(map(codes, outcomes)), [["unavailable"] * 2 + ["stored"], ["unavailable", "stored"]])
        self.assertIn("an earlier record of its key has failed", str(outcomes[1]))
        await client.produce("t", keyed("a3"))
        self.assertEqual(node.stored, ["b0", "b1", "a3"])

    async def test_a_cancelled_call_lets_none_overtake(self):
        node = Fussy(lambda record: record.value == b"a0")
        client = await self.connect_to_mock(node)
        first, second, third = (asyncio.create_task(client.produce("t", keyed(f"a{n}"))) for n in range(3))
        await until(lambda: node.calls)
        second.cancel()
        await client.produce("t", keyed("b0"))
        node.refuses = lambda _: False
        await asyncio.gather(first, third)
        self.assertEqual((node.stored, client._order._queues), (["b0", "a0", "a2"], {}))

    async def test_a_plain_topic_takes_no_turns_until_it_is_made_anew(self):
        node = Fussy(lambda _: False)
        client = await self.connect_to_mock(node)
        await client.produce("t", [Record(b"no key")])
        self.assertEqual(node.lookups, 1, "for its owners, and not for its order")
        for node.ordered, calls in ((False, [["a0", "a1"]]), (True, [["a0"], ["a1"]])):
            node.calls = []
            with mock.patch("narad._client.order._CACHE_S", 0):
                await asyncio.gather(*(client.produce("t", keyed(name)) for name in ("a0", "a1")))
            self.assertEqual(node.calls, calls)
        self.assertEqual(node.lookups, 3)
