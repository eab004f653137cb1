"""What a producer does after a node has refused its call."""

import asyncio
from typing import Any
from unittest import mock

from support import Case, until

import narad
from narad import Record
from narad._client.base import _Backoff

OVERLOADED = {"code": "busy", "detail": "disk_overloaded", "retryAfterMs": 1}
UNAVAILABLE = {"code": "unavailable"}


class RefusingNode(narad.schema.Node.Server):
    def __init__(self, *errors: dict[str, object]) -> None:
        self.errors = list(errors)
        self.received: list[tuple[bytes, int]] = []
        self.counts: list[int] = []
        self.probes = 0
        self.holds = False

    async def info_context(self, context: Any) -> None:
        context.results.info = {"id": f"n{id(self)}", "version": narad.__version__}
        self.probes += bool(self.received)

    async def locate_context(self, context: Any) -> None:
        context.results.topic = {"settings": {"ordered": True}}

    async def produce_context(self, context: Any) -> None:
        self.received += [(record.value, context.params.timeoutMs) for record in context.params.records]
        self.counts.append(len(context.params.records))
        await until(lambda: not self.holds)

        if self.errors:
            context.results.error = self.errors.pop(0)
        else:
            context.results.results = [{"accepted": None}] * len(context.params.records)

    produceFull_context = produce_context


class Refusals(Case):
    async def test_a_held_and_refused_call_keeps_its_node_and_its_order(self) -> None:
        self.patch("narad._connection.known_nodes.KnownNodes.has_several_nodes", lambda _: True)
        node = RefusingNode(OVERLOADED, OVERLOADED)
        node.holds = True
        client = await self.connect_to_mock(node, call_s=600)

        with mock.patch.object(client._channel.suspects, "add") as suspect:
            calls = asyncio.gather(*(client.produce("t", [Record(value, b"key")]) for value in (b"0", b"1")))
            await until(lambda: node.probes >= 5)
            node.holds = False
            await calls

        self.assertEqual(node.received, [(b"0", 600_000)] * 3 + [(b"1", 600_000)])
        suspect.assert_not_called()

    async def test_joined_calls_are_smaller_after_an_overload(self) -> None:
        node = RefusingNode()
        client = await self.connect_to_mock(node, call_s=600)

        async def largest_call() -> int:
            node.counts.clear()
            await asyncio.gather(*(client.produce("t", [Record(bytes(200_000))], partition=0) for _ in range(12)))
            return max(node.counts)

        await largest_call()
        self.assertGreater(await largest_call(), 10)

        node.errors = [OVERLOADED, OVERLOADED]
        await largest_call()
        self.assertEqual(await largest_call(), 3)

    async def test_an_overload_leaves_no_doubt(self) -> None:
        client = await self.connect_to_mock(RefusingNode(OVERLOADED), give_up_s=0, dedup_ids=True)
        with self.assertRaises(narad.ProduceError) as raised:
            await client.produce("t", [Record(b"")])
        self.assertEqual((raised.exception.code, raised.exception.detail), ("busy", "disk_overloaded"))

    async def test_the_advised_pause_is_kept_and_varies(self) -> None:
        with mock.patch("narad._client.base.asyncio", sleep=mock.AsyncMock()) as module:
            for _ in range(10):
                await _Backoff(float("inf")).wait(2_000)

        pauses_s = [call.args[0] for call in module.sleep.call_args_list]
        self.assertTrue(2 <= min(pauses_s) < max(pauses_s) <= 3, pauses_s)

    async def test_a_final_refusal_keeps_the_doubt_of_an_earlier_attempt(self) -> None:
        for code in "refused", "unknownTopic", "tooLarge":
            client = await self.connect_to_mock(RefusingNode({"code": "timeout"}, OVERLOADED, {"code": code}))
            with self.assertRaises(narad.ProduceError) as raised:
                await client.produce("t", [Record(b"")])
            self.assertEqual(raised.exception.code, "unknownOutcome")

    async def connect_to_all(self, nodes: list[RefusingNode], **options: object) -> narad.Client:
        self.patch("narad._connection.connector.NEXT_DIAL_S", 600)  # the first address wins
        servers = [await self.serve_mock(node) for node in nodes]
        return self.connect(servers, credentials=narad.Credentials(), **options)

    async def test_a_client_stays_at_a_node_that_does_better(self) -> None:
        nodes = [RefusingNode(*[UNAVAILABLE] * 9), RefusingNode(), RefusingNode()]
        client = await self.connect_to_all(nodes)

        for _ in range(3):
            await client.produce("t", [Record(b"")])
        self.assertEqual([len(node.received) for node in nodes], [1, 3, 0])

    async def test_a_client_keeps_its_node_if_another_does_no_better(self) -> None:
        self.patch("narad._connection.failover._RETRY_ELSEWHERE_PAUSE_S", 600)
        nodes = [RefusingNode(UNAVAILABLE, UNAVAILABLE) for _ in range(3)]
        client = await self.connect_to_all(nodes)

        await client.produce("t", [Record(b"")])
        self.assertEqual([len(node.received) for node in nodes], [3, 1, 0])
