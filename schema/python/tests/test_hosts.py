"""The client under gunicorn, uWSGI, gevent and eventlet."""

import asyncio
import socket
import urllib.request
from pathlib import Path

from support import HOSTED, PROGRAMS, Case


def fetch(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=90) as reply:
        return reply.read().decode()


class Hosts(Case):
    async def test_among_greenlets(self):
        async def check(library, when):
            topic = await self.new_topic(f"{library}-{when}")
            program = await self.start(PROGRAMS / "green.py", library, when, topic, **HOSTED)
            self.assertNotIn("Traceback", await program.ended(0))
            self.assertEqual(await self.frontier(topic), 33)

        await asyncio.gather(*(check("gevent", when) for when in ("first", "imported", "used", "threadless")))
        await asyncio.gather(*(check("eventlet", when) for when in ("first", "imported")))

    async def test_without_what_windows_lacks(self):
        async def check(library):
            topic = await self.new_topic(library)
            program = await self.start(PROGRAMS / "windows.py", library, topic, **HOSTED)
            self.assertNotIn("Traceback", await program.ended(0))
            self.assertEqual(await self.frontier(topic), 3)

        await asyncio.gather(*map(check, ("plain", "gevent", "eventlet")))

    async def test_under_gunicorn(self):
        async def check(kind, *options):
            topic = await self.new_topic(kind + str(len(options)))
            with socket.create_server(("127.0.0.1", 0)) as listener:
                server = await self.start(
                    *("-m", "gunicorn", "--chdir", PROGRAMS, "-b", f"fd://{listener.fileno()}", "-k", kind, *options),
                    "web",
                    pass_fds=[listener.fileno()],
                    TOPIC=topic,
                    **HOSTED,
                )
                url = f"http://127.0.0.1:{listener.getsockname()[1]}"

            for which in ("used", "unused", "new"):
                if kind != "sync":  # the one worker serves the second request while the first waits
                    poll = asyncio.create_task(asyncio.to_thread(fetch, f"{url}/{which}/consume"))
                    await asyncio.sleep(0.1)
                self.assertEqual(await asyncio.to_thread(fetch, f"{url}/{which}/produce"), "stored")
                if kind != "sync":
                    self.assertEqual(await poll, which)
            server.process.terminate()
            self.assertNotRegex(await server.ended(0), "Traceback|ERROR|SIG")

        await asyncio.gather(check("gevent", "--preload"), check("gevent"))
        await asyncio.gather(check("sync", "--preload"), check("gthread", "--preload", "--threads=2"))

    async def test_under_uwsgi_whose_master_forks_without_hooks(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            server = await self.start(
                *("-c", "import pyuwsgi; pyuwsgi.run()", "--http-socket", f"fd://{listener.fileno()}", "--master"),
                *("--need-app", "--die-on-term", "--wsgi-file", PROGRAMS / "web.py"),
                pass_fds=[listener.fileno()],
                TOPIC=self.topic,
                **HOSTED,
            )
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"

        for which in ("used", "unused", "new"):
            self.assertEqual(await asyncio.to_thread(fetch, f"{url}/{which}/produce"), "stored")
        # A second thread could want the interpreter's lock when the master replaces a worker.
        self.assertEqual(len(list(Path(f"/proc/{server.process.pid}/task").iterdir())), 1)
        server.process.terminate()
        self.assertNotIn("Traceback", await server.ended(0))
