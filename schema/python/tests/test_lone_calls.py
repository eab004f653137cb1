"""Calls without another thread, task or timer, and what interrupts them."""

import asyncio
import contextlib
import itertools
import select
import socket
import threading
import time
import warnings
from datetime import timedelta
from unittest import mock

from support import Case, counting, interrupted, numbered, until

import narad
from narad._blocking.background import BackgroundLoop
from narad._blocking.handler_threads import HandlerThreads
from narad._connection.transport import Transport
from narad._protocol.session import Session


def in_write(frame):
    return frame.f_code is Transport.write.__code__


def in_call(frame):
    """While the arguments of a call are written."""
    return frame.f_code is Session.call.__code__


class Lone(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.hide_members()
        self.patch("narad._connection.transport.INLINE_WAIT_S", 60)  # a busy machine must not look like a long poll
        self.plain = self.warmed(self.servers)

    def warmed(self, servers, **options):
        client = narad.BlockingClient(servers, **options)
        self.addCleanup(client.close)
        client.produce(self.topic, [narad.Record(b"first")])
        client.ack(self.topic, client.consume(self.topic, wait_ms=60_000))
        return client


class Calls(Lone):
    async def test_blocking_calls_stay_on_their_thread(self):
        with counting(BackgroundLoop, "run") as hops:
            for _ in range(5):
                self.plain.produce(self.topic, numbered(1))
                self.assertEqual(self.plain.ack(self.topic, self.plain.consume(self.topic, wait_ms=60_000)), [])
                self.assertRaisesRegex(narad.NaradError, "unknownTopic", self.plain.describe_topic, "absent")
                self.assertRaises(TypeError, self.plain.consume, 7)
        self.assertEqual((hops.call_count, await self.frontier()), (0, 6))

    async def test_an_async_call_has_no_task_and_no_timer(self):
        self.patch("narad._connection.connection.PROBE_AFTER_S", 60)  # a late answer would start a probe
        client, loop = self.connect(self.servers), type(asyncio.get_running_loop())
        await client.produce(self.topic, numbered(1))
        with counting(loop, "create_task") as tasks, counting(loop, "call_at") as timers:
            for _ in range(20):
                await client.produce(self.topic, numbered(1))
        self.assertEqual(tasks.call_count, 0)
        self.assertLess(timers.call_count, 5, "the connections' own")

    async def test_a_borrowers_receipt_is_released_before_its_next_call(self):
        self.plain.produce(self.topic, numbered(2))
        (held,) = self.plain.consume(self.topic, 1, wait_ms=60_000, visibility_ms=3_600_000)

        # Another connection ends later and keeps its receipt. Its record shows that the node has seen both ends.
        relay = await self.start_relay()
        unlucky = self.connect([relay.address], give_up_s=0)
        await unlucky.info()
        relay.hold_answers()
        poll = asyncio.create_task(unlucky.consume(self.topic))
        await until(lambda: relay.held)
        self.plain.close()
        relay.refuse()

        again = await self.client.consume(self.topic, wait_ms=60_000)
        self.assertEqual([one.lease.offset for one in again], [held.lease.offset + 1])
        poll.cancel()
        await asyncio.gather(poll, return_exceptions=True)

    async def test_what_the_socket_does_not_take_at_once_follows(self):
        relay = await self.start_relay()
        client = await asyncio.to_thread(self.warmed, [relay.address])
        records = [narad.Record(bytes([at]) * 1_000_000) for at in range(4)]

        # Left alone, Linux grows a send buffer to 4 MiB, which can take the whole call at once.
        transport = client._executor.client._channel._connection.transport
        transport._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
        relay.limit_receive_buffers(1 << 17)

        # The relay runs on this thread, so it reads nothing until the client has tried to write.
        written = threading.Event()

        def write(data):
            Transport.write(transport, data)
            if len(data) > 1_000_000:
                written.set()

        with counting(Transport, "_drain_write_buffer") as backlogs, mock.patch.object(transport, "write", write):
            producing = asyncio.get_running_loop().run_in_executor(None, client.produce, self.topic, records)
            self.assertTrue(written.wait(60))
            await producing

        self.assertTrue((await self.stored())[2:] == [one.value for one in records])
        self.assertGreater(backlogs.call_count, 0)

    async def test_the_end_of_an_idle_connection_leaves_no_call_in_doubt(self):
        relay = await self.start_relay()
        client = await asyncio.to_thread(self.warmed, [relay.address])
        transport = client._executor.client._channel._connection.transport
        relay.cut()
        await until(lambda: transport._is_closed or select.select([transport._socket], [], [], 0)[0])

        await asyncio.to_thread(client.produce, self.topic, numbered(1))
        self.assertEqual(client._executor.client.repeated, {})

    async def test_a_silent_node_ends_a_call_that_a_borrower_began(self):
        relay = await self.start_relay()
        client = await asyncio.to_thread(self.warmed, [relay.address], give_up_s=0)
        client._executor.client._channel.call_s = 0.1
        self.patch("narad._connection.transport.INLINE_WAIT_S", 0.01)
        relay.silence()
        self.assertRaisesRegex(narad.NaradError, "no answer in time.*unknownOutcome", client.info)

    async def test_an_event_loop_without_readers(self):
        with mock.patch.object(asyncio.get_running_loop(), "add_reader", side_effect=NotImplementedError):
            client = self.connect(self.servers)
            await client.produce(self.topic, [narad.Record(bytes(500_000))])
        self.assertEqual([len(one.record.value) for one in await client.consume(self.topic, wait_ms=60_000)], [500_000])


class Interruptions(Lone):
    async def test_an_exception_at_any_line_tears_no_later_call(self):
        def interrupt():
            raise TimeoutError("of a signal handler")

        self.patch("narad._blocking.executor._STUCK_S", 0.05)
        self.patch("narad._blocking.executor._CONTENDED_S", 0)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", module="narad|test_lone_calls")
        checks = []
        for line in itertools.count(0, 11):
            lines = itertools.count(-line)
            with contextlib.suppress(TimeoutError), interrupted(lambda _, lines=lines: not next(lines), interrupt):
                self.plain.produce(self.topic, [narad.Record(b"cut %d" % line)])
                self.assertLessEqual(next(lines), 0, "the exception was swallowed")
                break
            checks.append(b"after %d" % line)
            self.plain.produce(self.topic, [narad.Record(checks[-1])])
        stored = await self.stored()
        self.assertEqual([one for one in stored if one.startswith(b"after")], checks)
        self.assertEqual((len(set(stored)), self.plain._executor.client.repeated), (len(stored), {}))
        self.assertGreater(len(checks), 10)

    async def test_a_signal_handlers_exception_is_not_taken_for_a_wrong_argument(self):
        def interrupt():
            raise ValueError("of a signal handler")

        with self.assertRaisesRegex(ValueError, "of a signal handler"), interrupted(in_call, interrupt):
            self.plain.produce(self.topic, [narad.Record(b"cut")])

    async def test_a_signal_handler_can_use_the_client_or_wait_for_a_thread_that_does(self):
        def produce():
            self.plain.produce(self.topic, [narad.Record(b"inner")])

        def join():
            (thread := threading.Thread(target=produce)).start()
            thread.join()

        self.patch("narad._blocking.executor._CONTENDED_S", 0)
        for action, stuck_s in (produce, 600), (join, 0.05):
            self.patch("narad._blocking.executor._STUCK_S", stuck_s)
            transport = self.plain._executor.client._channel._connection.transport
            with interrupted(in_write, action):
                self.plain.produce(self.topic, [narad.Record(b"outer")])
            await until(lambda transport=transport: transport.session.ended)
        self.assertEqual((await self.stored())[1:], [b"inner", b"outer"] * 2)


class Streaks(Lone):
    def work(self, handle, jobs, **options):
        """Returns the offset and the count of each delivery."""
        stop, seen = threading.Event(), []

        def handler(delivery):
            seen.append((delivery.lease.offset, delivery.deliveries))
            if len(seen) == jobs:
                stop.set()
            handle(delivery)

        self.plain.work(self.topic, handler, stop=stop, **options)
        return seen

    async def test_the_only_handlers_thread_takes_the_next_job_itself(self):
        def handle(delivery):
            threads.add(threading.current_thread())
            self.plain.produce(delivery.topic, numbered(1))

        threads = set()
        self.plain.produce(self.topic, numbered(1))
        with counting(HandlerThreads, "_run_jobs") as hops:
            self.assertEqual(self.work(handle, 20), [(offset, 1) for offset in range(1, 21)])
        self.assertEqual((hops.call_count, await self.frontier()), (1, 21))
        self.assertNotIn(threading.current_thread(), threads)
        self.assertEqual([one.deliveries for one in await self.client.consume(self.topic)], [1])

    async def test_polls_that_are_left_to_the_worker_lose_nothing(self):
        self.patch("narad._connection.transport.INLINE_WAIT_S", 0)
        self.plain.produce(self.topic, numbered(10))
        with counting(narad._client.calls.Calls, "ack") as acks:
            self.assertEqual(self.work(id, 10), [(offset, 1) for offset in range(1, 11)])
        self.assertEqual((acks.call_count, await self.frontier()), (1, 11))

    async def test_a_later_job_has_its_lease_extended_and_its_own_failure(self):
        def handle(delivery):
            if delivery.lease.offset == 2 and delivery.deliveries == 1:
                while not extends.call_count:
                    time.sleep(0.01)
                raise narad.Retry(1)

        self.plain.produce(self.topic, numbered(2))
        self.patch("narad._worker.leases._INTERVAL_MAX_S", 0.05)
        with counting(narad._client.calls.Calls, "extend") as extends:
            self.assertEqual(self.work(handle, 3), [(1, 1), (2, 1), (2, 2)])
        self.assertEqual(extends.call_args.args[2][0].lease.offset, 2)
        self.assertEqual(await self.frontier(), 3)

    async def test_the_time_limit_is_for_each_job(self):
        def handle(delivery):
            time.sleep(0.1 if delivery.deliveries == 1 else 0)
            while (delivery.lease.offset, delivery.deliveries) == (9, 1) and not delivery.lease_lost:
                time.sleep(0.01)

        self.plain.produce(self.topic, numbered(9))
        with self.assertLogs("narad", "ERROR") as logs:
            seen = self.work(handle, 10, time_limit=timedelta(seconds=0.6), retry_delay_ms=0)
        self.assertEqual(seen, [(offset, 1) for offset in range(1, 10)] + [(9, 2)])
        self.assertRegex("\n".join(logs.output), r"\A[^\n]*/0@9 failed in delivery 1: ran longer")
