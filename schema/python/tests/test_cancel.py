"""A cancelled consume costs no job and no delivery, at whichever moment it is cancelled."""

import asyncio
import contextlib
import itertools
import select
import sys
import time
import warnings

from support import HOSTED, PROGRAMS, Case, interrupted, numbered, until

import narad
from narad._connection.transport import Transport


class Cancels(Case):
    # A lease that is left behind outlasts the test.
    settings = {"visibility_ms": 3_600_000}

    async def expect_first_delivery(self):
        again = await self.client.consume(self.topic, wait_ms=30_000)
        self.assertEqual([one.deliveries for one in again], [1])
        await self.client.ack(self.topic, again)

    async def cancel_with_the_answer_on_its_way(self, relay, client):
        await client.info()
        relay.hold_answers()
        call = asyncio.create_task(client.consume(self.topic, wait_ms=60_000))
        await until(lambda: relay.held)

        call.cancel()
        await asyncio.wait([call])

    async def test_a_cancel_that_crosses_its_answer(self):
        relay = await self.start_relay()
        client = self.connect([relay.address])
        await self.client.produce(self.topic, numbered(1))

        # Of connections that end, a node forgives only the first.
        for _ in range(3):
            await self.cancel_with_the_answer_on_its_way(relay, client)
            relay.pass_answers()
            await until(client._channel.is_idle)
        await self.expect_first_delivery()

    async def test_a_client_that_ends_before_the_late_answer(self):
        relay = await self.start_relay()
        await self.client.produce(self.topic, numbered(1))
        for closes in True, True, False, False:
            client = self.connect([relay.address])
            if closes:
                await self.cancel_with_the_answer_on_its_way(relay, client)
                client.close()
            else:  # its event loop ends
                await asyncio.to_thread(asyncio.run, self.cancel_with_the_answer_on_its_way(relay, client))
            relay.held = None
        await self.expect_first_delivery()

    async def test_a_cancel_in_any_turn_of_the_event_loop(self):
        client = self.connect(self.servers)
        await client.info()

        for turns in itertools.count():
            await self.client.produce(self.topic, numbered(1))
            call = asyncio.create_task(client.consume(self.topic, wait_ms=60_000))
            for _ in range(turns):
                await asyncio.sleep(0)
                time.sleep(0.05)  # the answer comes meanwhile
            if not call.cancel():
                break
            await self.expect_first_delivery()
        self.assertGreater(turns, 2)

    async def test_a_signal_at_any_line_of_a_blocking_call(self):
        def interrupt():
            raise TimeoutError("of a signal handler")

        def is_due(frame):
            # Until its `try` nothing is leased, and after it the records are the caller's.
            return frame.f_code is not narad.BlockingClient.consume.__code__ and not next(lines)

        self.hide_members()
        self.patch("narad._blocking.executor._CONTENDED_S", 0)
        self.patch("narad._blocking.executor._STUCK_S", 0.05)
        self.patch("narad._blocking.client._GIVE_BACK_S", 60)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        with narad.BlockingClient(self.servers) as plain:
            # The call stays on its thread, or passes to the event loop.
            for borrowed_s in 60, 0:
                self.patch("narad._connection.transport.INLINE_WAIT_S", borrowed_s)
                for line in itertools.count(0, 5):
                    plain.produce(self.topic, numbered(1))
                    lines = itertools.count(-line)
                    with contextlib.suppress(TimeoutError), interrupted(is_due, interrupt):
                        got = plain.consume(self.topic, wait_ms=60_000)
                        sys.settrace(None)
                        plain.ack(self.topic, got)
                        break
                    await self.expect_first_delivery()
                self.assertGreater(line, 50)

    async def test_signals_while_a_blocking_call_waits_on_its_own_thread(self):
        def interrupt():
            select.select([transport._socket], [], [], 60)  # the answer has come
            raise KeyboardInterrupt

        self.hide_members()
        self.patch("narad._blocking.executor._CONTENDED_S", 0)
        await self.client.produce(self.topic, numbered(1))
        with narad.BlockingClient(self.servers) as plain:
            for _ in range(3):
                plain.info()
                transport = plain._executor.client._channel._connection.transport
                is_waiting = interrupted(lambda frame: frame.f_code is Transport.wait_inline.__code__, interrupt)
                with self.assertRaises(KeyboardInterrupt), is_waiting:
                    plain.consume(self.topic, wait_ms=60_000)
        await self.expect_first_delivery()

    async def test_timeouts_of_greenlets(self):
        await self.client.produce(self.topic, numbered(100))
        program = await self.start(PROGRAMS / "green_timeouts.py", self.topic, **HOSTED)
        await program.ended(0)
        self.assertEqual(await self.frontier(), 100)
