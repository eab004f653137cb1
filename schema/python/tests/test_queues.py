"""What an operator does to a queue, and the names of consumers."""

import asyncio
import os
import socket
from datetime import timedelta
from unittest import mock

from support import Case, MockNode, numbered

import narad

HOUR_MS = 3_600_000
FORKING = """
import os, sys, narad
sys.argv[0] = "/opt/" + "ü" * 100 + "\\n\\udcff/__main__.py"
client = narad.BlockingClient()
client.consume(sys.argv[1], 1, wait_ms=30_000, visibility_ms=3_600_000)
if child := os.fork():
    print(os.getpid(), child)
    os.waitpid(child, 0)
else:
    client.consume(sys.argv[1], 1, wait_ms=30_000, visibility_ms=3_600_000)
    os._exit(0)
"""


class Mock(MockNode):
    """Never reaches n2."""

    async def extend_context(self, context):
        self.extender = context.params.consumer

    async def purgeTopic_context(self, context):
        context.results.records = 7
        context.results.unreached = [{"node": "n2", "reason": "it is dead"}]

    async def pauseTopic_context(self, context):
        context.results.unreached = [{"node": "n2", "reason": "it is dead"}]


class Queues(Case):
    async def test_the_switches_and_the_default_of_partitions(self):
        created = await self.client.create_topic("switched", delete_acked=True, feed_only=True, paused=True)
        altered = await self.client.alter_topic("switched", feed_only=False)
        shown = [(one.settings.deleteAcked, one.settings.feedOnly, one.settings.paused) for one in (created, altered)]
        self.assertEqual((len(created.partitions), shown), (3, [(True, True, True), (True, False, True)]))

    async def test_what_a_node_leaves_undone_is_told(self):
        async with await self.connect_to_mock(Mock()) as client:
            with self.assertRaisesRegex(narad.NaradError, "7 records are purged, but n2 is left out: it is dead"):
                await client.purge_topic("any")
            self.assertEqual([one.node for one in await client.pause_topic("any")], ["n2"])

    async def test_pause_purge_and_resume(self):
        await self.client.produce(self.topic, numbered(3))
        self.assertEqual(await self.client.pause_topic(self.topic), [])
        self.assertEqual(await self.client.consume(self.topic), [])
        self.assertEqual(await self.client.purge_topic(self.topic, dry_run=True), 3)
        self.assertEqual(await self.client.purge_topic(self.topic), 3)
        await self.client.produce(self.topic, [narad.Record(b"later")])
        self.assertEqual(await self.client.resume_topic(self.topic), [])
        left = await self.client.consume(self.topic, wait_ms=30_000)
        self.assertEqual([one.record.value for one in left], [b"later"])

    async def test_who_holds_what_and_orders_about_one_record(self):
        dead = await self.new_topic("dead")
        await self.client.alter_topic(self.topic, max_deliveries=5, dead_letter=dead)
        await self.client.produce(self.topic, [narad.Record(b"%d" % at, headers={"trace": "x"}) for at in range(3)])

        def operate(client):
            self.assertEqual(len(client.consume(self.topic, visibility_ms=HOUR_MS)), 3)
            (holder,) = client.consumers(self.topic).consumers
            self.assertEqual((type(holder), holder.name, holder.held), (narad.Consumer, "mailer", 3))
            first = client.jobs(self.topic, "in_flight", max_records=2)
            rest = client.jobs(self.topic, "in_flight", first.nextPartition, first.nextOffset)
            self.assertEqual((first.more, rest.more), (True, False))
            self.assertEqual(
                [(job.offset, job.consumer, job.record.value, job.record.headers) for job in first.jobs + rest.jobs],
                [(at, "mailer", b"%d" % at, {"trace": b"x"}) for at in range(3)],
            )
            for offset, action in enumerate(("giveBack", "deadLetter", "discard")):
                client.settle_job(self.topic, 0, offset, action)
            self.assertEqual([(job.offset, job.deliveries) for job in client.jobs(self.topic).jobs], [(0, 0)])
            self.assertEqual([one.record.value for one in client.consume(dead, wait_ms=30_000)], [b"1"])
            self.assertRaisesRegex(narad.NaradError, "done already", client.settle_job, self.topic, 0, 2, "discard")
            self.assertRaisesRegex(ValueError, "giveBack", client.settle_job, self.topic, 0, 0, "give_back")
            self.assertRaisesRegex(ValueError, "in_flight", client.jobs, self.topic, "running")

        with narad.BlockingClient(self.servers, name="mailer") as client:
            await asyncio.to_thread(operate, client)

    async def test_a_chosen_name_is_checked_and_goes_with_extensions(self):
        await self.client.produce(self.topic, numbered(1))
        deliveries, node = await self.client.consume(self.topic), Mock()
        with mock.patch.dict(os.environ, NARAD_CONSUMER="from outside"):
            self.assertEqual(self.connect(name="own").name, "own")
            async with await self.connect_to_mock(node, give_up_s=0) as client:
                with self.assertRaisesRegex(narad.NaradError, "did not answer every item"):
                    await client.extend(self.topic, deliveries, 1_000)
        self.assertEqual(node.extender, "from outside")
        for name in "ü" * 65, "two\nlines":
            self.assertRaisesRegex(ValueError, "name must be at most 128 bytes", narad.Client, name=name)

    async def test_a_forked_child_has_its_own_name(self):
        await self.client.produce(self.topic, numbered(2))
        program = await self.start("-c", FORKING, self.topic, NARAD_CONSUMER="")
        await program.ended(0)
        names = [one.name for one in (await self.client.consumers(self.topic)).consumers]
        ends = [f"@{socket.gethostname()}:{pid}" for pid in program.output.split()]
        self.assertCountEqual([name.lstrip("ü") for name in names], ends)
        self.assertLessEqual({len(name.encode()) for name in names}, {127, 128})


class Children(Case):
    async def test_a_child_gets_its_parents_records(self):
        await self.client.produce(self.topic, [narad.Record(b"before")])
        late, whole, slow = (f"{self.topic}-{name}" for name in ("late", "whole", "slow"))
        with narad.BlockingClient() as plain:
            child = plain.create_child(late, self.topic, visibility_ms=4_000)
        await self.client.create_child(whole, self.topic, 2, from_start=True)
        delayed = await self.client.create_child(slow, self.topic, delay=timedelta(hours=1))
        self.assertEqual((len(child.partitions), child.settings.visibilityMs, delayed.delayMs), (1, 4_000, 3_600_000))

        await self.client.produce(self.topic, [narad.Record(b"after")])
        for topic, wanted in (late, {b"after"}), (whole, {b"before", b"after"}):
            got = set()
            while not got >= wanted:
                got |= {one.record.value for one in await self.client.consume(topic, wait_ms=60_000)}
            self.assertEqual(got, wanted)

    async def test_exist_ok_takes_only_a_child_of_that_parent(self):
        child, placed = f"{self.topic}-child", f"{self.topic}-placed"
        created = await self.client.create_child(child, self.topic, exist_ok=True)
        self.assertEqual((await self.client.create_child(child, self.topic, exist_ok=True)).id, created.id)

        with self.assertWarnsRegex(UserWarning, "makes no child.*create_child") as warned:
            await self.client.create_topic(placed, 1, self.topic)
        self.assertEqual(warned.filename, __file__)
        with self.assertRaisesRegex(narad.NaradError, "is no child of"):
            await self.client.create_child(placed, self.topic, exist_ok=True)

    async def test_a_topic_grows_as_on_the_command_line(self):
        self.assertEqual(len((await self.client.alter_topic(self.topic, partitions=2)).partitions), 2)
        both = await self.client.alter_topic(self.topic, partitions=3, dedup_until_done=True)
        self.assertEqual((len(both.partitions), both.settings.dedupUntilDone), (3, True))

    async def test_seconds_as_a_replays_time_are_pointed_out(self):
        with self.assertWarnsRegex(UserWarning, "looks like seconds"):
            [one async for one in self.client.replay(self.topic, 0, from_time_ms=1.8e9)]
