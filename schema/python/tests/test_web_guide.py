"""The programs of the guide for web applications as they stand there, under their servers."""

import asyncio
import contextlib
import os
import shlex
import signal
import socket
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from support import HOSTED, NARAD, Case, run
from test_guide import DOCS, blocks_of

GUIDE = DOCS / "guides/web.md"
VIEWS, APP, HANDLER_TEST = blocks_of(GUIDE, "python")
CREATE, GUNICORN, UVICORN = map(shlex.split, blocks_of(GUIDE, "sh"))
URLS = "from django.urls import path\nfrom .views import sign_up\nurlpatterns = [path('sign-up', sign_up)]\n"
#: What Django's form would have sent.
CSRF = {"Cookie": "csrftoken=" + "x" * 32, "X-CSRFToken": "x" * 32}


def sign_up(port, email):
    request = urllib.request.Request(f"http://127.0.0.1:{port}/sign-up?email={email}", f"email={email}".encode(), CSRF)
    try:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=90).status
    except urllib.error.HTTPError as refusal:
        refusal.close()
        return refusal.code


class Web(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.home = Path(tempfile.mkdtemp(dir=Path(os.environ["NARAD_CLUSTER"]).parent))
        (self.home / "app.py").write_text(APP)
        (self.home / "test_app.py").write_text(HANDLER_TEST)

    async def create_mails(self):
        await run(NARAD, *CREATE[1:])
        self.addAsyncCleanup(self.client.delete_topic, "mails")

    async def serve(self, command, listen, **environment):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            arguments = "-m", *command, listen.format(listener.fileno())
            server = await self.start(*arguments, pass_fds=[listener.fileno()], cwd=self.home, **HOSTED, **environment)
            return server, listener.getsockname()[1]

    async def sign_up_through_a_reload(self, server, port):
        """Returns the addresses. Requests go on until the server has replaced its processes."""

        def processes():
            found = Path(f"/proc/{server.process.pid}/task/{server.process.pid}/children").read_text().split()
            with contextlib.suppress(OSError):
                return {pid for pid in found if b"resource_tracker" not in Path(f"/proc/{pid}/cmdline").read_bytes()}
            return set(found)

        async def one_more():
            await server.check_running()
            email = f"user{len(emails)}@example.org"
            # A server that reloads may drop a connection which it has just accepted.
            with contextlib.suppress(ConnectionError, urllib.error.URLError):
                emails.append(None)
                self.assertEqual(await asyncio.to_thread(sign_up, port, email), 202)
                emails[-1] = email

        emails = []
        while len(emails) < 5 or len(processes()) < 2:
            await one_more()
        before = processes()
        server.process.send_signal(signal.SIGHUP)
        while processes() & before:
            await one_more()
            await asyncio.sleep(0.05)
        for _ in range(5):
            await one_more()

        self.assertTrue(all(emails[-5:]))
        return sorted(filter(None, emails))

    async def test_django_under_gunicorn(self):
        await (await self.start("-m", "django", "startproject", "shop", ".", cwd=self.home, **HOSTED)).ended(0)
        (self.home / "shop/views.py").write_text(VIEWS)
        (self.home / "shop/urls.py").write_text(URLS)
        await self.create_mails()

        server, port = await self.serve(GUNICORN, "--bind=fd://{}")
        emails = await self.sign_up_through_a_reload(server, port)
        server.process.terminate()
        self.assertNotIn("Traceback", await server.ended(0))
        await self.until_settled("mails")
        stored = [one.record.value.decode() for at in range(3) async for one in self.client.replay("mails", at)]
        self.assertEqual(sorted(stored), emails)

        relay = await self.start_relay()
        relay.silence()
        _, port = await self.serve(GUNICORN, "--bind=fd://{}", NARAD_SERVER=relay.address)
        self.assertEqual(await asyncio.to_thread(sign_up, port, "ann@example.org"), 503)

    async def test_fastapi_with_a_worker_inside(self):
        await self.create_mails()
        # Unbuffered, `print` writes a line in pieces, and the server's other process can write in between.
        server, port = await self.serve(UVICORN, "--fd={}", PYTHONUNBUFFERED="")
        emails = await self.sign_up_through_a_reload(server, port)
        await self.until_settled("mails")
        while any(one.frontier < one.hwm for one in (await self.client.describe_topic("mails")).partitions):
            await server.check_running()
            await asyncio.sleep(0.05)

        server.process.terminate()
        self.assertNotIn("Traceback", await server.ended(0))
        mails = [line.removeprefix("mail to ") for line in server.output.splitlines() if line.startswith("mail to")]
        self.assertEqual(sorted(mails), emails)

    async def test_a_worker_that_fails_stops_its_server(self):
        server, _ = await self.serve(UVICORN[:2], "--fd={}")
        self.assertIn("unknownTopic", await server.ended(-signal.SIGTERM))

    async def test_the_handlers_test_needs_no_node(self):
        tests = await self.start("-m", "pytest", "-q", cwd=self.home, NARAD_SERVER="absent.invalid", **HOSTED)
        await tests.ended(0)
        self.assertIn("1 passed", tests.output)
