"""The worker loop, also through restarts."""

import asyncio
import contextvars
import itertools
import logging
import signal
import sys
import threading
import time
from unittest import mock

from support import CLUSTER, Case, numbered, run, until

import narad
from narad import Delivery, Record

# The handler signals its own process, so the signal comes in the middle of the work. It does so twice, as
# `timeout` does.
STOPPED = """
import asyncio, os, signal, sys, time, narad
kind, topic, number = sys.argv[1:]
narad._process.signals._DOUBLED_S *= 60  # a busy machine must not make two signals of them
def handle(delivery):
    os.kill(os.getpid(), int(number))
    while not narad._process.signals._signalled_at:
        time.sleep(0.01)
    os.kill(os.getpid(), int(number))
    time.sleep(0.1)
    print(delivery.record.value.decode())
async def main():
    async with narad.Client() as client:
        await client.work(topic, lambda delivery: asyncio.to_thread(handle, delivery))
asyncio.run(main()) if kind == "asyncio" else narad.BlockingClient().work(topic, handle)
"""


class Work(Case):
    async def test_retries_with_delay_then_acks(self) -> None:
        stop, times = asyncio.Event(), []

        async def handle(delivery: Delivery) -> None:
            times.append(time.monotonic())
            if delivery.deliveries == 1:
                raise narad.Retry(300)
            if delivery.deliveries == 2:
                raise KeyError("broken")
            stop.set()

        await self.client.produce(self.topic, numbered(1))
        with self.assertLogs("narad", "ERROR") as logs:
            await self.client.work(self.topic, handle, visibility_ms=3_600_000, retry_delay_ms=150, stop=stop)
        self.assertIn("KeyError", logs.output[0])
        self.assertGreater(min(times[1] - times[0], times[2] - times[1]), 0.29)
        self.assertEqual(await self.frontier(), 1)

    async def count_ack_calls(self, server: str, jobs: int, follows: bool = False) -> int:
        """Runs so many jobs, one at a time, with a client that is connected to `server`."""
        stop = asyncio.Event()
        seen = []

        def reaches_owner() -> bool:
            return any(line.current_connection() for line in client._current_state().channel_pool.by_address.values())

        async def handle(delivery: Delivery) -> None:
            seen.append(delivery.deliveries)
            # The first ack starts a dial in the background, which quick jobs could outrun.
            if follows and len(seen) == 2:
                await until(reaches_owner)
            if len(seen) == jobs:
                stop.set()

        # A busy machine must not look like a slow job.
        self.patch("narad._worker.worker.ACK_WAIT_S", 60)

        client = self.connect([server])
        await self.client.produce(self.topic, numbered(jobs))
        with mock.patch.object(narad.Client, "ack", autospec=True, side_effect=narad.Client.ack) as ack:
            await client.work(self.topic, handle, stop=stop, ahead=0)

        self.assertEqual((seen, await self.frontier()), ([1] * jobs, jobs))
        return ack.call_count

    async def test_acks_go_with_the_next_poll(self) -> None:
        # No poll follows the last job.
        self.assertEqual(await self.count_ack_calls(self.servers[0], 50), 1)

    async def test_acks_go_alone_while_the_owner_is_out_of_reach(self) -> None:
        self.hide_members()
        self.assertEqual(await self.count_ack_calls(self.servers[1], 150), 150)

    async def test_acks_go_with_polls_again_once_the_owner_is_followed(self) -> None:
        # The refused ack, the 100 for which the worker then tries no poll, and the last one.
        self.assertEqual(await self.count_ack_calls(self.servers[1], 150, follows=True), 1 + 100 + 1)

    async def test_a_job_sees_the_callers_context_and_not_that_of_the_job_before(self) -> None:
        stop, seen, tenant = asyncio.Event(), [], contextvars.ContextVar("tenant")

        async def handle(_: Delivery) -> None:
            seen.append(tenant.get())
            tenant.set("of a job")
            if len(seen) == 3:
                stop.set()

        tenant.set("of the caller")
        await self.client.produce(self.topic, numbered(3))
        await self.client.work(self.topic, handle, stop=stop)
        self.assertEqual(seen, ["of the caller"] * 3)

    async def test_extends_while_working_and_stopping(self) -> None:
        stop, taken = threading.Event(), []

        def handle(_: Delivery) -> None:
            stop.set()
            taken.append(client.consume(self.topic, wait_ms=4_000))

        with narad.BlockingClient() as client:
            client.produce(self.topic, numbered(1))
            client.work(self.topic, handle, visibility_ms=3_000, stop=stop)
        self.assertEqual(taken, [[]])
        self.assertEqual(await self.frontier(), 1)

    async def test_a_doubled_signal_lets_the_handler_finish(self) -> None:
        await self.client.produce(self.topic, numbered(5))
        for at, (kind, number) in enumerate(itertools.product(("asyncio", "plain"), (signal.SIGINT, signal.SIGTERM))):
            self.assertEqual(await run(sys.executable, "-c", STOPPED, kind, self.topic, str(number.value)), f"{at}\n")
            self.assertEqual(await self.frontier(), at + 1)

    async def test_what_ends_a_worker_acks_nothing(self) -> None:
        async def handle(_: Delivery) -> None:
            pass

        await self.client.produce(self.topic, numbered(3))
        with self.assertRaisesRegex(narad.NaradError, "unknownTopic"):
            await self.client.work("absent", handle)
        with narad.BlockingClient() as client, self.assertLogs("narad"):
            self.assertRaises(SystemExit, client.work, self.topic, sys.exit)
            self.assertRaisesRegex(TypeError, "plain function", client.work, self.topic, handle)
        with self.assertRaisesRegex(TypeError, "must be async"), self.assertLogs("narad"):
            await self.client.work(self.topic, str)
        self.assertEqual(await self.frontier(), 0)


class WorkThroughTrouble(Case):
    partitions = 3

    async def test_restarts_lose_nothing(self) -> None:
        logging.getLogger("narad").addHandler(logging.NullHandler())
        produced, handled, numbers = set(), set(), itertools.count()
        enough, stop, stop_plain = asyncio.Event(), asyncio.Event(), threading.Event()
        plain = narad.BlockingClient()
        self.addCleanup(plain.close)
        self.addCleanup(stop_plain.set)

        async def produce() -> None:
            while not enough.is_set():
                values = [b"%d" % next(numbers) for _ in range(3)]
                await self.client.produce(self.topic, [Record(value, value) for value in values])
                produced.update(values)
                await asyncio.sleep(0.05)

        def note(delivery: Delivery) -> None:
            handled.add(delivery.record.value)

        async def handle(delivery: Delivery) -> None:
            note(delivery)

        async def progress() -> None:
            wanted = len(handled) + 50
            await until(lambda: len(handled) >= wanted or producers.done() or workers.done())

        options = {"concurrency": 16, "visibility_ms": 2_000}
        producers = asyncio.gather(produce(), produce(), produce())
        workers = asyncio.gather(
            self.client.work(self.topic, handle, stop=stop, **options),
            asyncio.to_thread(plain.work, self.topic, note, stop=stop_plain, **options),
        )
        await progress()
        for steps in (["restart"], ["kill", "restart"]):
            node = (await self.client.info()).id
            for step in steps:
                await run(CLUSTER, step, node)
            await progress()
        enough.set()
        await producers
        await until(lambda: handled >= produced or workers.done())
        stop.set()
        stop_plain.set()
        await workers
        self.assertEqual(handled, produced)
        self.assertTrue(self.client.repeated, "no call met a restart")
