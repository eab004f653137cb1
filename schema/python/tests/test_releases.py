"""Nodes of earlier releases: the last one is served, and those before it are refused."""

import asyncio
from typing import Any
from unittest import mock

from support import Case, MockNode

import narad
from narad import NaradError, Record

MESSAGE = "n9 runs 0.12.0, and this client needs 0.21.0 or later"
HINT = f"upgrade all nodes to 0.21.0 first, or stop all nodes and start {narad.__version__}"


class EarlierNode(MockNode):
    """Has a topic with one job and a retention of a second, and notes the calls that it gets."""

    def __init__(self, version: str) -> None:
        self.version = version
        self.calls: list[str] = []
        self.partition = {"known": True, "hwm": 1, "frontier": 0}

    async def info_context(self, context: Any) -> None:
        self.calls.append("info")
        context.results.info = {"id": "n9", "version": self.version}

    async def describeTopic_context(self, context: Any) -> None:
        self.calls.append("describe")
        context.results.topic = {"settings": {"retentionMs": 1_000}, "partitions": [self.partition]}

    async def produce_context(self, context: Any) -> None:
        self.calls.append("produce")
        context.results.results = [{"accepted": None}]

    async def alterTopic_context(self, _: Any) -> None:
        self.calls.append("alter")

    alterAndGrowTopic_context = alterTopic_context


class TooOld(Case):
    def assert_refusal(self, error: NaradError) -> None:
        self.assertEqual((error.code, error.message, error.hint), ("unsupported", MESSAGE, HINT))

    async def test_it_gets_no_call_but_the_handshake_and_no_retry(self) -> None:
        node = EarlierNode("0.12.0")
        client = await self.connect_to_mock(node)

        with self.assertRaises(NaradError) as raised:
            await client.alter_topic("t", fair=True)

        self.assert_refusal(raised.exception)
        self.assertEqual(node.calls, ["info"])

    async def test_a_blocking_client_refuses_it_too(self) -> None:
        server = await self.serve_mock(EarlierNode("0.12.0"))

        def describe() -> None:
            with narad.BlockingClient([server], credentials=narad.Credentials()) as client:
                client.describe_topic("t")

        with self.assertRaises(NaradError) as raised:
            await asyncio.to_thread(describe)
        self.assert_refusal(raised.exception)

    async def test_a_worker_ends(self) -> None:
        client = await self.connect_to_mock(EarlierNode("0.12.0"))

        with self.assertRaises(NaradError) as raised:
            await client.work("t", mock.AsyncMock())
        self.assert_refusal(raised.exception)

    async def test_the_limit_is_compared_by_numbers(self) -> None:
        for version in "0.20.9", "0.3.1", "", "next":
            client = await self.connect_to_mock(EarlierNode(version))
            with self.assertRaisesRegex(NaradError, "needs 0.21.0 or later"):
                await client.describe_topic("t")

        for version in "0.21.0", "0.100.0", "1.0.0-rc.1":
            client = await self.connect_to_mock(EarlierNode(version))
            self.assertEqual((await client.info()).version, version)

    async def test_the_client_goes_on_to_a_node_that_is_new_enough(self) -> None:
        old, new = EarlierNode("0.12.0"), EarlierNode("0.21.0")
        servers = [await self.serve_mock(old), await self.serve_mock(new)]

        await self.connect(servers, credentials=narad.Credentials()).produce("t", [Record(b"job")])

        self.assertEqual(set(old.calls), {"info"})
        self.assertIn("produce", new.calls)

    async def test_several_old_nodes_give_the_error_of_one(self) -> None:
        servers = [await self.serve_mock(EarlierNode("0.12.0")) for _ in range(2)]

        with self.assertRaises(NaradError) as raised:
            await self.connect(servers, credentials=narad.Credentials()).describe_topic("t")
        self.assert_refusal(raised.exception)


class WithoutLossCheck(Case):
    """A node of 0.21.0 makes any change, whatever `accept_loss` says."""

    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.node = EarlierNode("0.21.0")
        self.client = await self.connect_to_mock(self.node)

    async def test_a_change_that_could_lose_jobs_is_not_sent(self) -> None:
        for settings in {"retention_ms": 999}, {"retention_bytes": 1 << 40}, {"feed_only": True}:
            for partitions in None, 9:
                with self.assertRaisesRegex(NaradError, r"runs 0.21.0.*\(unsupported\).*accept_loss"):
                    await self.client.alter_topic("t", partitions=partitions, **settings)

        self.assertNotIn("alter", self.node.calls)

    async def test_it_is_sent_once_the_owner_reports_all_jobs_as_finished(self) -> None:
        self.node.partition = {"known": False}
        with self.assertRaisesRegex(NaradError, "unsupported"):
            await self.client.alter_topic("t", retention_ms=1)

        self.node.partition = {"known": True, "hwm": 1, "frontier": 1}
        await self.client.alter_topic("t", retention_ms=1)
        self.assertEqual(self.node.calls.count("alter"), 1)

    async def test_an_accepted_loss_is_sent(self) -> None:
        await self.client.alter_topic("t", retention_ms=1, accept_loss=True)

        self.assertEqual(self.node.calls, ["info", "alter"])

    async def test_a_harmless_change_is_sent(self) -> None:
        harmless = [{"retention_ms": 1_000}, {"retention_ms": 1_001}, {"retention_ms": 0}, {"feed_only": False}]
        for settings in harmless:
            await self.client.alter_topic("t", **settings)

        self.assertEqual(self.node.calls.count("alter"), len(harmless))
