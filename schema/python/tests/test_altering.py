"""Creating and altering topics: a call that fails leaves nothing half done."""

from support import Case, server_before

import narad


class OldNode(server_before("alterAndGrowTopic")):
    """Has the topic `known`, and notes the calls that would change something."""

    def __init__(self, version):
        self.version = version
        self.changes = []

    async def info_context(self, context):
        context.results.info.version = self.version

    async def describeTopic_context(self, context):
        if context.params.name != "known":
            context.results.error = {"code": "unknownTopic", "message": "there is none"}

    async def createTopic_context(self, _):
        self.changes.append("create")

    async def growTopic_context(self, _):
        self.changes.append("grow")

    async def alterTopic_context(self, _):
        self.changes.append("alter")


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

    async def test_an_older_node_grows_last_unless_a_setting_would_forbid_that(self):
        node = OldNode("0.20.0")
        client = await self.connect_to_mock(node)

        await client.alter_topic("known", partitions=8, fair=True)
        await client.alter_topic("known", partitions=9, key_max_leases=2)

        self.assertEqual(node.changes, ["alter", "grow", "grow", "alter"])

    async def test_a_node_that_does_not_know_a_setting_creates_nothing(self):
        node = OldNode("0.19.0")
        client = await self.connect_to_mock(node)

        with self.assertRaisesRegex(narad.NaradError, "replace_waiting needs release 0.20.0"):
            await client.create_topic("new", exist_ok=True, replace_waiting=True)
        await client.create_topic("known", exist_ok=True, replace_waiting=True)

        self.assertEqual(node.changes, [])
