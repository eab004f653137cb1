"""Batches, joined calls, errors and logins."""

from __future__ import annotations

import asyncio
import importlib.metadata
import pickle
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from support import CERTS, CLUSTER, NARAD, Case, numbered, run, until

import narad
from narad import Credentials, NaradError, Record


class Records(Case):
    async def test_round_trip_from_the_wheel(self) -> None:
        self.assertTrue(narad.__file__.startswith(sys.prefix))
        self.assertTrue(Path(narad.__file__).with_name("py.typed").exists())
        self.assertEqual({importlib.metadata.version("narad"), (await self.client.info()).version}, {narad.__version__})
        records = [Record(b"", None, 5), Record(b"\0\xff", b"", 6), Record(bytearray(b"v"), b"k", 7)]
        await self.client.produce(self.topic, iter(records))
        got = await self.client.consume(self.topic, wait_ms=60_000)
        self.assertEqual([one.record for one in got], records)
        self.assertIs(type(got[0].record.value), bytes)
        self.assertEqual(await self.client.ack(self.topic, got), [])
        self.assertEqual(await self.frontier(), 3)
        with self.assertRaisesRegex(NaradError, "unknownTopic"):
            await self.client.ack("absent", got)

    async def test_large_batches_are_split(self) -> None:
        records = numbered(10_001) + [Record(bytes([n]) * 900_000) for n in range(5)]
        await self.client.produce(self.topic, records)
        self.assertTrue(await self.stored() == [one.value for one in records])
        with self.assertRaises(narad.ProduceError) as raised:
            await self.client.produce(self.topic, [Record(bytes(33 << 20)), Record(b"small")])
        huge, small = pickle.loads(pickle.dumps(raised.exception)).results
        self.assertEqual((huge.code, small.offset), ("tooLarge", len(records)))

    async def test_tasks_share_a_call_but_no_errors(self) -> None:
        records = [Record("text"), Record(b"x", time_ms=1 << 60), Record(b"cancelled"), *numbered(200)]
        await self.client._current_state().produce_router.choose_owner(self.topic, [])  # the first lookup of the owners
        with mock.patch.object(self.client, "_attempt", wraps=self.client._attempt) as calls:
            tasks = [asyncio.create_task(self.client.produce(self.topic, [one])) for one in records]
            await asyncio.sleep(0)
            tasks.pop(2).cancel()
            await asyncio.sleep(0)
            self.assertEqual(calls.call_count, 1, "an idle line sends in the loop's next turn")
            text, early, *placed = await asyncio.gather(*tasks, return_exceptions=True)
        self.assertEqual(len(calls.call_args_list[0].args[-1]), 201)
        self.assertIsInstance(text, TypeError)
        self.assertEqual(early.code, "invalid")
        self.assertEqual(placed, [[(0, offset)] for offset in range(200)])

    async def test_joined_calls_keep_the_limit(self) -> None:
        await asyncio.gather(*(self.client.produce(self.topic, [Record(bytes(200_000))]) for _ in range(25)))
        self.assertEqual(len(await self.stored()), 25)

    async def test_threads_share_calls(self) -> None:
        records = numbered(320)
        with narad.BlockingClient(self.servers) as client, ThreadPoolExecutor(16) as threads:
            with mock.patch.object(
                client._executor.client, "_attempt", wraps=client._executor.client._attempt
            ) as calls:
                placed = list(threads.map(lambda one: client.produce(self.topic, [one])[0], records))
            log = {one.offset: one.record.value for one in client.replay(self.topic, 0)}
            client.produce(self.topic, (one.record for one in client.replay(self.topic, 0)))
        self.assertEqual([log[at.offset] for at in placed], [one.value for one in records])
        self.assertLess(calls.call_count, len(records))
        with self.assertRaisesRegex(RuntimeError, "closed"):
            client.info()

    async def test_fork_and_exit_without_close(self) -> None:
        program = """if True:
            import asyncio, os, sys, narad
            client = narad.BlockingClient()
            first = client.info().id
            if os.fork() == 0:
                assert client.members()
                narad.BlockingClient().members()
                sys.exit()
            assert os.wait()[1] == 0 and client.info().id == first
            for _ in range(2):
                asyncio.run(narad.Client().members())
        """
        await run(sys.executable, "-c", program)

    async def test_event_loops_that_are_run_by_hand(self) -> None:
        program = """if True:
            import asyncio, unittest, narad
            async def once(call):
                async with narad.Client() as client:
                    await call(client)
            for call in (narad.Client.members, narad.Client.connected) * 2:
                loop = asyncio.new_event_loop()
                loop.run_until_complete(once(call))
                loop.close()
            left_open = narad.Client()
            for _ in range(2):
                asyncio.new_event_loop().run_until_complete(left_open.info())
            asyncio.new_event_loop().run_until_complete(left_open.connected())
            asyncio.run(once(narad.Client.members))
            # A thread has only one event loop of pycapnp.
            with unittest.TestCase().assertRaisesRegex(RuntimeError, "open client"):
                asyncio.run(once(narad.Client.connected))
        """
        await run(sys.executable, "-c", program)

    async def test_mistakes_have_plain_errors(self) -> None:
        for call in (
            self.client.consume(7),
            self.client.consume(self.topic, -1),
            self.client.consume(self.topic, 1 << 40),
            self.client.alter_topic(self.topic, colour=1),
            self.client.create_topic("other", 1, colour=1),
            self.client.produce(self.topic, Record(b"no list")),
        ):
            with self.assertRaises(TypeError) as raised:
                await call
            self.assertNotRegex(str(raised.exception), r"c\+\+|stack:|expected")
        for server in ("", "https://localhost:1", "localhost:99999", "a..b:1"):
            self.assertRaises(ValueError, narad.Client, [server])

    async def test_settings_in_either_spelling(self) -> None:
        await self.client.alter_topic(self.topic, visibility_ms=7_000, maxRecordBytes=9)
        settings = (await self.client.describe_topic(self.topic)).settings
        self.assertEqual((settings.visibilityMs, settings.maxRecordBytes), (7_000, 9))

    async def test_an_outage_is_logged_at_once_and_only_once(self) -> None:
        with socket.socket() as nobody, self.assertLogs("narad") as logs:
            nobody.bind(("127.0.0.1", 0))
            client = self.connect([f"127.0.0.1:{nobody.getsockname()[1]}"])
            waiting = asyncio.create_task(client.consume(self.topic))
            await until(lambda: client.repeated["unavailable"] >= 3)
            waiting.cancel()
        self.assertEqual([line.getMessage()[:15] for line in logs.records], ["no node answers"])


class Logins(Case):
    async def refusal(self, credentials: Credentials) -> str:
        with self.assertRaises(NaradError) as raised:
            await self.connect(credentials=credentials).consume(self.topic)
        self.assertEqual(raised.exception.code, "refused")
        self.assertNotRegex(f"{raised.exception!r} {credentials}", r"c\+\+|stack:|sesame")
        return raised.exception.detail

    async def test_password_and_certificate(self) -> None:
        await run(NARAD, "user", "add", "ann", f"produce:{self.topic}", stdin=b"open sesame 1\n")
        self.assertEqual(await self.refusal(Credentials(CERTS, "ann")), "no_certificate")
        await run(NARAD, "cert", "user", "ann")
        for credentials in (Credentials(CERTS, "ann", "open sesame 1"), Credentials(CERTS, "ann")):
            await self.connect(credentials=credentials).produce(self.topic, numbered(1))
        self.assertEqual(await self.refusal(Credentials(CERTS, "ann")), "missing_grant")
        self.assertEqual(await self.refusal(Credentials(CERTS, "ann", "open sesame 2")), "wrong_secret")
        self.assertEqual(await self.refusal(Credentials(CERTS)), "no_login")
        self.assertEqual(await self.refusal(Credentials()), "tls_required")
        self.assertEqual(await self.refusal(Credentials(token="sesame")), "no_certificate")

    async def test_a_new_token_is_read(self) -> None:
        file = CERTS / "bob.token"
        file.write_text(await run(NARAD, "user", "add", "bob", "produce:*", "--token"))
        client = self.connect(self.servers[:1], credentials=Credentials(CERTS, token_file=file))
        former = await client.connected()
        file.write_text(await run(NARAD, "user", "passwd", "bob", "--token"))
        while not (await former.members())._has("error"):
            await asyncio.sleep(0.02)
        del former
        await client.produce(self.topic, numbered(1))

    async def test_a_poll_outlives_the_same_password(self) -> None:
        secret = b"open sesame 1\n"
        await run(NARAD, "user", "add", "cy", f"consume:{self.topic}", f"produce:{self.topic}", stdin=secret)
        client = self.connect(credentials=Credentials(CERTS, "cy", "open sesame 1"))
        await client.connected()
        poll = asyncio.ensure_future(client.consume(self.topic, wait_ms=30_000))

        for _ in range(4):
            await run(NARAD, "user", "passwd", "cy", stdin=secret)
        await client.produce(self.topic, numbered(1))

        self.assertEqual(len(await poll), 1)


class BrokenConnections(Case):
    async def relay(self, pause_at: int | None) -> narad.Client:
        """A client whose way to the owner ends for good at the first answer after `self.cut` is set.

        That answer is lost, or comes with a pause after so many bytes.
        """
        self.cut = False
        self.hide_members()

        async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter, answers: bool) -> None:
            while data := await source.read(1 << 16):
                if answers and self.cut:
                    if pause_at is not None:
                        sink.write(data[:pause_at])
                        await asyncio.sleep(0.02)
                        sink.write(data[pause_at:])
                    break
                sink.write(data)
            sink.close()
            sink.transport.abort()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            server.close()
            trust = ssl.create_default_context(cafile=CERTS / "ca.crt")
            back, forth = await asyncio.open_connection(*self.servers[0].split(":"), ssl=trust)
            await asyncio.gather(pump(reader, forth, False), pump(back, writer, True), return_exceptions=True)

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(CERTS / "node.n1.crt", CERTS / "node.n1.key")
        port = int(await run(CLUSTER.replace("cluster.sh", "lib/ports.sh"), str(CERTS)))
        server = await asyncio.start_server(serve, "127.0.0.1", port, ssl=tls)
        client = self.connect([f"127.0.0.1:{port}"], give_up_s=0.3)
        await client._current_state().produce_router.choose_owner(self.topic, [])  # connects, and looks the owners up
        self.cut = True
        return client

    async def test_a_lost_answer_stays_in_doubt(self) -> None:
        client = await self.relay(None)
        with self.assertRaisesRegex(NaradError, "unknownOutcome"):
            await client.produce(self.topic, numbered(1))
        with self.assertRaisesRegex(NaradError, "unavailable"):
            await client.produce(self.topic, numbered(1))
        self.assertEqual(await self.stored(), [b"0"])

    async def test_the_end_right_after_an_answer(self) -> None:
        for pause_at in (0, 8, -8):
            client = await self.relay(pause_at)
            with self.assertRaises(NaradError) as raised:
                await client.info()
                await client.info()
            self.assertNotRegex(str(raised.exception), r"c\+\+|stack:")
