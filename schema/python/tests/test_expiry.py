"""`give_up_s` covers the wait in the client's own queues. Only the mock node moves the clock."""

import asyncio
from types import SimpleNamespace
from typing import Any

from support import Case, MockNode

import narad
from narad import Record

#: What each call takes on the test's clock.
CALL_S = 100
#: Small enough to be queued. A call takes 16 of them.
QUEUED = Record(bytes(250_000))


class SlowNode(MockNode):
    def __init__(self) -> None:
        self.now_s = 1.0
        self.received: list[bytes] = []
        #: The codes with which the next calls fail.
        self.failures: list[str] = []

    async def locate_context(self, context: Any) -> None:
        context.results.topic = {"settings": {"ordered": True}}

    async def produce_context(self, context: Any) -> None:
        self.now_s += CALL_S
        self.received += [record.value[:1] for record in context.params.records]

        result = {"error": {"code": self.failures.pop(0)}} if self.failures else {"accepted": None}
        context.results.results = [result] * len(context.params.records)

    produceFull_context = produce_context


class Expiry(Case):
    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.node = SlowNode()

        clock = SimpleNamespace(monotonic=lambda: self.node.now_s)
        for module in "batching", "order", "producing", "base":
            self.patch(f"narad._client.{module}.time", clock)

    async def produce_each(self, records: list[Record], partition: int = -1, **options: object) -> list[str]:
        client = await self.connect_to_mock(self.node, **options)
        calls = [client.produce("t", [record], partition) for record in records]
        return [getattr(outcome, "code", "stored") for outcome in await asyncio.gather(*calls, return_exceptions=True)]

    async def test_what_has_expired_is_not_sent(self) -> None:
        for options in {}, {"dedup_ids": True}, {"partition": 0}:
            self.node.received.clear()
            codes = await self.produce_each([QUEUED] * 50, give_up_s=1.5 * CALL_S, **options)
            self.assertEqual(sorted(codes), ["stored"] * 32 + ["unavailable"] * 18)
            self.assertEqual(len(self.node.received), 32)

    async def test_a_client_without_retries_waits_for_a_call(self) -> None:
        codes = await self.produce_each([QUEUED] * 32, give_up_s=0, call_s=1.5 * CALL_S)
        self.assertEqual(codes, ["stored"] * 32)

    async def test_an_expired_retry_keeps_its_error(self) -> None:
        async def pause_until_the_end(*_: object) -> bool:
            await asyncio.sleep(0)
            waits.append(None)
            self.node.now_s += CALL_S
            return len(waits) <= 2

        self.patch("narad._client.base._Backoff.wait", pause_until_the_end)
        for code in "busy", "unknownOutcome":
            waits: list[None] = []
            self.node.failures = [code]
            self.assertEqual(await self.produce_each([QUEUED] * 2, give_up_s=1.5 * CALL_S), [code] * 2)
        self.assertEqual(len(self.node.received), 4)

    async def test_no_record_overtakes_an_expired_one(self) -> None:
        client = await self.connect_to_mock(self.node, give_up_s=1.5 * CALL_S)
        calls = [client.produce("t", [Record(value, b"key")]) for value in (b"0", b"1", b"2")]
        calls.append(client._with_endless_retries().produce("t", [Record(b"3", b"key")]))

        *_, expired, behind = await asyncio.gather(*calls, return_exceptions=True)
        self.assertEqual(self.node.received, [b"0", b"1"])
        self.assertIn("its time ran out", str(expired))
        self.assertIn("an earlier record of its key has failed", str(behind))

    async def test_each_part_of_a_large_call_has_its_own_time(self) -> None:
        client = await self.connect_to_mock(self.node, give_up_s=1.5 * CALL_S)
        self.node.failures = ["busy", "invalid", "busy"]

        with self.assertRaises(narad.ProduceError):
            await client.produce("t", [Record(value * (3 << 20)) for value in (b"a", b"b")])
        self.assertEqual(self.node.received, [b"a", b"a", b"b", b"b"])
