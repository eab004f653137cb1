"""What a program does at each start: it finds its cluster, and makes its topics."""

import os
import tempfile
from pathlib import Path
from unittest import mock

from support import NARAD, Case, run

import narad
from narad._connection.contexts import resolve


class Startup(Case):
    def setUp(self):
        home = tempfile.TemporaryDirectory()
        self.addCleanup(home.cleanup)
        self.home = home.name

    def only(self, **variables):
        return mock.patch.dict(os.environ, XDG_CONFIG_HOME=self.home, clear=True, **variables)

    async def test_a_context_counts_only_if_it_is_named(self):
        await run("env", f"XDG_CONFIG_HOME={self.home}", NARAD, "context", "add", "prod")
        await run("env", f"XDG_CONFIG_HOME={self.home}", NARAD, "context", "use", "prod")
        with self.only():
            self.assertEqual(resolve(None, None, None), (["127.0.0.1"], narad.Credentials()))
        with self.only(NARAD_CONTEXT="prod"):
            await self.connect().describe_topic(self.topic)
        with self.only(NARAD_CONTEXT="prod", NARAD_SERVER="127.0.0.1:1", NARAD_TOKEN="other"):
            with narad.BlockingClient(context="prod") as client:
                client.describe_topic(self.topic)
            with self.assertLogs("narad"):
                servers, credentials = resolve(None, None, None)
            self.assertEqual((servers, credentials.user, credentials.token), (["127.0.0.1:1"], None, "other"))

    async def test_a_context_that_cannot_be_followed(self):
        file, good = Path(self.home, "narad/contexts.toml"), "[contexts.a]\r\nserver = ['127.0.0.1:1']\r\n"
        file.parent.mkdir()
        with self.only():
            self.assertRaisesRegex(ValueError, "No such file", narad.Client, context="a")
            for text, cause in [
                ("[contexts.b]", r"not among \['b'\]"),
                ("[contexts.a]", "no server"),
                ("[contexts.a]\nserver = 'x'", "list"),
                (good + "password = 'x'", "none of"),
                (good + "tls = 'on'", "off, optional"),
                (good + "as_node = 'n1'", "as a node"),
                (good + "user =", "Invalid value"),
            ]:
                file.write_text(text)
                self.assertRaisesRegex(ValueError, cause, narad.Client, context="a")
            file.write_text(good, "utf-8-sig")
            self.assertEqual(resolve(None, None, "a")[0], ["127.0.0.1:1"])

    async def test_a_topic_may_exist(self):
        with self.assertRaisesRegex(narad.NaradError, "topicExists"):
            await self.client.create_topic(self.topic)
        for name, partitions in [(self.topic, 1), (f"{self.topic}-new", 2)]:
            topic = await self.client.create_topic(name, 2, exist_ok=True, fair=True)
            self.assertEqual(len(topic.partitions), partitions)

    async def test_a_topic_that_exists_needs_no_create_grant(self):
        token = await run(NARAD, "user", "add", "starter", f"produce:{self.topic}", "--token")
        client = self.connect(credentials=narad.Credentials(os.environ["NARAD_CERTS_DIR"], token=token.strip()))
        self.assertEqual(len((await client.create_topic(self.topic, exist_ok=True)).partitions), 1)
        with self.assertRaisesRegex(narad.NaradError, "lacks the grant"):
            await client.create_topic(f"{self.topic}-new", exist_ok=True)

    async def test_a_misspelt_keyword_gets_the_nearest_name(self):
        with self.assertRaisesRegex(TypeError, "did you mean exist_ok"):
            await self.client.create_topic(self.topic, exists_ok=True)
        with self.assertRaisesRegex(TypeError, "did you mean max_deliveries"):
            await self.client.alter_topic(self.topic, max_delivery=1)
