"""Creating and altering topics: a call that fails leaves nothing half done."""

from support import Case

import narad


class Altering(Case):
    async def test_a_refused_setting_adds_no_partitions(self):
        before = await self.client.describe_topic(self.topic)

        with self.assertRaisesRegex(narad.NaradError, "needs a dead_letter"):
            await self.client.alter_topic(self.topic, partitions=9, max_deliveries=3)

        after = await self.client.describe_topic(self.topic)
        self.assertEqual(len(after.partitions), len(before.partitions))

    async def test_one_call_grows_a_topic_and_bounds_its_keys(self):
        altered = await self.client.alter_topic(self.topic, partitions=9, key_max_leases=2)

        self.assertEqual((len(altered.partitions), altered.settings.keyMaxLeases), (9, 2))

    async def test_a_setting_that_loses_unfinished_jobs_needs_accept_loss(self):
        await self.client.produce(self.topic, [narad.Record(b"waits")])
        await self.until_settled()

        with self.assertRaises(narad.NaradError) as refused:
            await self.client.alter_topic(self.topic, retention_ms=1)
        self.assertEqual((refused.exception.code, refused.exception.detail), ("refused", "would_delete"))

        altered = await self.client.alter_topic(self.topic, feed_only=True, accept_loss=True)
        self.assertTrue(altered.settings.feedOnly)
        altered = await self.client.alter_topic(self.topic, partitions=2, retention_ms=1, accept_loss=True)
        self.assertEqual(altered.settings.retentionMs, 1)

    async def test_exist_ok_fails_for_a_topic_of_another_order(self):
        ordered = f"{self.topic}-ordered"
        await self.client.create_topic(ordered, ordered=True)

        for topic, is_ordered in (self.topic, True), (ordered, False):
            with self.assertRaisesRegex(narad.NaradError, "only a creation can set: ordered"):
                await self.client.create_topic(topic, exist_ok=True, ordered=is_ordered)
        await self.client.create_topic(ordered, exist_ok=True)

    async def test_exist_ok_logs_other_differences_but_not_other_spellings(self):
        same = {"retry_backoff": "1500ms..5400s", "max_rate": "5/Minute", "visibility_ms": 0, "fair": False}
        await self.client.alter_topic(self.topic, **same)

        with self.assertLogs("narad", "WARNING") as logs:
            await self.client.create_topic(self.topic, 2, exist_ok=True, max_leases=7, **same)

        self.assertRegex(logs.output[0], "asked for in: max_leases, partitions$")
