"""Authorities as companies have them: the package takes what the command line takes."""

from __future__ import annotations

import asyncio
import shutil
import ssl
import subprocess
import tempfile
from pathlib import Path

from support import CERTS, NARAD, Case, run

from narad import Credentials, NaradError
from narad._credentials import NODE_NAME, load

AUTHORITY = "-addext basicConstraints=critical,CA:TRUE"


class Certificates(Case):
    def setUp(self) -> None:
        self.dir = Path(tempfile.mkdtemp(dir=CERTS.parent))
        self.addCleanup(shutil.rmtree, self.dir)

    def openssl(self, name: str, options: str) -> None:
        command = f"openssl req -x509 -config /dev/null -newkey ed25519 -nodes -subj /CN={name} {options}"
        command += f" -keyout {name}.key -out {name}.crt"
        subprocess.run(command.split(), cwd=self.dir, check=True, capture_output=True)

    async def refusal(self, user: str | None = None) -> NaradError:
        with self.assertRaises(NaradError) as raised:
            await self.connect(self.servers[:1], credentials=Credentials(self.dir, user)).describe_topic(self.topic)
        return raised.exception

    async def shake_hands(self, context: ssl.SSLContext) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.dir / "node.a.crt", self.dir / "node.a.key")
        async with await asyncio.start_server(lambda _, to: to.close(), "127.0.0.1", 0, ssl=tls) as server:
            address = server.sockets[0].getsockname()
            _, writer = await asyncio.open_connection(*address, ssl=context, server_hostname=NODE_NAME)
            writer.transport.abort()

    async def test_authority_in_every_form(self) -> None:
        self.openssl("other", AUTHORITY)
        pem, other = (CERTS / "ca.crt").read_text(), (self.dir / "other.crt").read_text()
        for form in [
            ssl.PEM_cert_to_DER_cert(pem),
            pem.replace("\n", "\r\n").encode("utf-8-sig"),
            other.encode("utf-8-sig") + pem.encode("utf-8-sig"),
            (other.strip() + pem).encode(),
            f"friendlyName: Müller\r\n{pem}the end".encode("latin-1"),
        ]:
            with self.subTest(form[:20]):
                (self.dir / "ca.crt").write_bytes(form)
                await run(NARAD, "topic", "list", "--certs-dir", str(self.dir))
                self.assertEqual((await self.refusal()).detail, "no_login")
        (self.dir / "ca.crt").write_text(other + "# " + pem)
        self.assertEqual((await self.refusal()).detail, "unknown_authority")
        (self.dir / "ca.crt").write_text("")
        self.assertIn("no certificate in PEM or DER", str(await self.refusal()))

    async def test_a_file_in_utf16_is_refused_by_name(self) -> None:
        self.openssl("ca", AUTHORITY)
        self.openssl("user.web", "")

        for name in "user.web.crt", "ca.crt":
            path = self.dir / name
            path.write_text(path.read_text(), "utf-16")
            self.assertIn(f"cannot read {path}", (await self.refusal("web")).message)

    async def test_a_context_lasts_until_a_file_changes(self) -> None:
        self.openssl("ca", AUTHORITY)
        self.openssl("user.web", "")
        credentials = Credentials(self.dir, "web")

        for name in "ca", "user.web":
            context, _ = load(credentials)
            self.assertIs(load(credentials)[0], context)
            self.openssl(name, AUTHORITY)
            self.assertIsNot(load(credentials)[0], context)

    async def test_intermediate_alone_as_authority(self) -> None:
        self.openssl("root", AUTHORITY)
        self.openssl("ca", f"{AUTHORITY} -CA root.crt -CAkey root.key")
        await run(NARAD, "cert", "node", "a", "--certs-dir", str(self.dir))
        await self.shake_hands(load(Credentials(self.dir))[0])

    async def test_our_certificates_pass_strict_checks(self) -> None:
        for command in (["ca"], ["node", "a"]):
            await run(NARAD, "cert", *command, "--certs-dir", str(self.dir))
        context = ssl.create_default_context(cafile=self.dir / "ca.crt")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        await self.shake_hands(context)

    async def test_unfit_user_certificate_is_explained(self) -> None:
        for name in ("ca.crt", "ca.key"):
            shutil.copy(CERTS / name, self.dir)
        names = "-addext subjectAltName=URI:narad:user:web"
        self.openssl("user.web", f"-CA ca.crt -CAkey ca.key {names} -addext extendedKeyUsage=serverAuth")
        self.assertIn("lacks clientAuth", str(await self.refusal("web")))
        key = self.dir / "user.web.key"
        key.write_text(await run("openssl", "pkey", "-in", str(key), "-aes128", "-passout", "pass:sesame"))
        self.assertIn("the key is encrypted", str(await self.refusal("web")))

    async def test_user_chain_in_either_order_and_without_its_name(self) -> None:
        for name in ("ca.crt", "ca.key"):
            shutil.copy(CERTS / name, self.dir)
        self.openssl("user.web", "-CA ca.crt -CAkey ca.key -addext subjectAltName=DNS:web")
        self.assertIn("lack URI:narad:user:web", str(await self.refusal("web")))
        await run(NARAD, "user", "add", "reversed", "consume:*", "--no-password")
        await run(NARAD, "cert", "user", "reversed", "--certs-dir", str(self.dir))
        chain = self.dir / "user.reversed.crt"
        chain.write_text((self.dir / "ca.crt").read_text() + chain.read_text())
        await self.connect(self.servers, credentials=Credentials(self.dir, "reversed")).describe_topic(self.topic)

    async def test_an_expired_authority_is_named(self) -> None:
        expire = ["-in", str(CERTS / "ca.crt"), "-key", str(CERTS / "ca.key"), "-days", "-1"]
        (self.dir / "ca.crt").write_text(await run("openssl", "x509", *expire))
        self.assertRegex(str(await self.refusal()), "the authority 'Narad CA .* in ca.crt.* has expired")
