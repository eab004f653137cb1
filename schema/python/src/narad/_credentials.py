"""How a client trusts the nodes and proves who it is."""

from __future__ import annotations

import base64
import functools
import os
import re
import ssl
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from ._errors import NaradError

#: The DNS name in every node's certificate, whatever its address.
NODE_NAME = "node.narad.internal"
TLS_MODES = {"": None, "off": False, "optional": True, "required": True}
#: Far more than any password or token.
_SECRET_MAX_CHARS = 1 << 16
#: As for the command line. A system's whole trust store is a fifth of it.
_AUTHORITIES_MAX_BYTES = 1 << 20
#: Each rotation of certificates leaves a TLS context behind.
_CONTEXTS_MAX = 32
#: Makes every certificate of ca.crt an authority, not only the self-signed ones. Python 3.9 has no name for it.
_PARTIAL_CHAIN = getattr(ssl, "VERIFY_X509_PARTIAL_CHAIN", 0x80000)
_PEM_CERTIFICATE = re.compile(r"(?:^|[\r\n]|(?<=-----))-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.S)

# Each row: OpenSSL's words, detail, message, hint.
_FAULTS = [
    ("expired", "expired", "{} has expired", "renew it with narad cert"),
    ("not yet valid", "not_yet_valid", "{} is not valid yet", "compare the clocks"),
    (
        "alert unsupported certificate",
        "wrong_name",
        "the extended key usage of {}, or of an intermediate, lacks clientAuth",
        "have it issued with that usage",
    ),
    (
        "mismatch|purpose",
        "wrong_name",
        "wrong name: the server's certificate is not that of a node",
        "check the address",
    ),
    (
        "issuer|signed|signature|unknown ca|decrypt error",
        "unknown_authority",
        "unknown authority: {} is not signed by the other side's ca.crt",
        "use the files of this cluster",
    ),
    (
        "certificate verify failed|alert (bad certificate|certificate unknown)",
        "unknown_authority",
        "{} is refused: {why}",
        "the node's log may say more",
    ),
]


@dataclass(frozen=True)
class Credentials:
    """The default is clear text without a login. `certs_dir` has ca.crt and turns TLS on.

    A password goes before a token, and that before user.NAME.crt of the directory. Files are read for each
    new connection. Secrets are sent in clear text only with `tls=False`.
    """

    certs_dir: str | Path | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    password_file: str | Path | None = None
    token_file: str | Path | None = None
    tls: bool | None = None

    @classmethod
    def from_env(cls) -> Credentials:
        """Each field from its variable: NARAD_CERTS_DIR, NARAD_USER and so on."""
        mode = os.environ.get("NARAD_TLS", "").strip()
        if mode not in TLS_MODES:
            raise ValueError("NARAD_TLS is off, optional or required")
        names = ("certs_dir", "user", "password", "token", "password_file", "token_file")
        return cls(tls=TLS_MODES[mode], **{name: os.environ.get(f"NARAD_{name.upper()}") or None for name in names})


def load(credentials: Credentials) -> tuple[ssl.SSLContext | None, tuple[str, str] | None]:
    """Reads the credentials' files. Returns the TLS context and the arguments of `login`.

    Each is None if it is not needed.
    """
    login = _login(credentials)
    holder = None if login else credentials.user
    if credentials.tls is False or not credentials.certs_dir:
        if credentials.tls:
            raise _no_certificate("TLS needs ca.crt")
        if holder or (login and credentials.tls is None):
            raise _no_certificate("a login needs TLS and ca.crt")
        return None, login

    directory = Path(credentials.certs_dir)
    names = ["ca.crt", f"user.{holder}.crt", f"user.{holder}.key"] if holder else ["ca.crt"]
    contents = tuple(_content(directory / name) for name in names)
    return _context(directory, holder, contents), login


def _content(path: Path) -> bytes:
    """Returns the bytes of a certificate's or key's file, or raises a `NaradError`."""
    try:
        return _read(path)[0]
    except OSError as cause:
        raise _no_certificate(f"cannot read {path}: {cause.strerror}") from None


@functools.lru_cache(_CONTEXTS_MAX)
def _context(directory: Path, holder: str | None, _contents: tuple[bytes, ...]) -> ssl.SSLContext:
    """Builds the TLS context from ca.crt, and from the certificate of the user `holder`, if any.

    Parsing blocks the event loop, so the result is cached until the files' contents change.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.hostname_checks_common_name = False
    context.verify_flags = (context.verify_flags | _PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT

    path = directory / "ca.crt"
    what = str(path)
    try:
        _trust(context, path)
        if holder:
            path = path.parent / f"user.{holder}.crt"
            what = f"{path} with its key"
            _identify(context, path, holder)
    except OSError as cause:
        raise _no_certificate(f"cannot read {what}: {cause.strerror}") from None
    except ValueError as cause:
        raise _no_certificate(f"cannot read {what}: {cause}") from None
    return context


def _read(path: Path) -> tuple[bytes, str]:
    """Returns the bytes of a file of certificates, and its text."""
    with path.open("rb") as file:
        data = file.read(_AUTHORITIES_MAX_BYTES)
    return data, data.decode(errors="replace").replace("\ufeff", "")


def _identify(context: ssl.SSLContext, path: Path, user: str) -> None:
    """Loads a user's key and chain of certificates, which may be in either order.

    OpenSSL takes the first certificate for the user's, and reads only files. So a chain in the
    other order is sorted into a temporary file.
    """
    key = path.with_suffix(".key")
    uri = f"narad:user:{user}".encode()
    chain = [base64.b64decode(block) for block in _PEM_CERTIFICATE.findall(_read(path)[1])]
    ordered = sorted(chain, key=lambda der: uri not in der)
    if ordered == chain:
        context.load_cert_chain(path, key, password=_refuse_passphrase)
        return
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, path.name)
        copy.write_text("".join(map(ssl.DER_cert_to_PEM_cert, ordered)))
        context.load_cert_chain(copy, key, password=_refuse_passphrase)


def _trust(context: ssl.SSLContext, path: Path) -> None:
    """Loads ca.crt in every form that the command line reads.

    That is PEM, also with byte order marks and with text around it, or DER.
    """
    data, text = _read(path)
    if re.search("-----BEGIN (TRUSTED|X509) ", text):
        context.load_verify_locations(path)  # only OpenSSL reads these
    elif blocks := _PEM_CERTIFICATE.findall(text):
        context.load_verify_locations(cadata=b"".join(map(base64.b64decode, blocks)))
    elif data.startswith(b"\x30"):  # an ASN.1 sequence
        context.load_verify_locations(cadata=data)
    else:
        raise ValueError("no certificate in PEM or DER format")


def _refuse_passphrase() -> NoReturn:
    """Raises, so that OpenSSL does not ask for the passphrase of an encrypted key."""
    raise ValueError("the key is encrypted; openssl pkey writes it without the passphrase")


def certificate_error(server: str, why: str, context: ssl.SSLContext | None) -> NaradError | None:
    """Returns what is wrong with a certificate if that is why a connection broke, or None."""
    whose = "our certificate" if " alert " in why else "the node's certificate"
    for words, detail, message, hint in _FAULTS:
        if "[SSL" in why and re.search(words, why):
            # OpenSSL does not say which certificate of the chain it means.
            if context and " alert " not in why and (authority := _authority_out_of_date(context, detail)):
                whose = f"the authority {authority!r} in ca.crt, or else the node's certificate,"
                hint = "replace that authority in ca.crt with a valid one, and compare the clocks"
            return NaradError("refused", f"{server}: {message.format(whose, why=why)}", hint, detail=detail)
    return None


def _authority_out_of_date(context: ssl.SSLContext, detail: str) -> str | None:
    """Returns the subject of an authority with the fault `expired` or `not_yet_valid`, or None."""
    authorities: list[Any] = context.get_ca_certs()
    for authority in authorities:
        start = ssl.cert_time_to_seconds(authority["notBefore"])
        end = ssl.cert_time_to_seconds(authority["notAfter"])
        is_expired = detail == "expired" and end < time.time()
        is_early = detail == "not_yet_valid" and start > time.time()
        if is_expired or is_early:
            return ", ".join(value for names in authority["subject"] for _, value in names)
    return None


def explain_no_login(error: NaradError, credentials: Credentials) -> NaradError:
    """Rewords `no_login` if the user's certificate is the cause. Other errors stay as they are.

    A node treats a certificate that names no user as no certificate at all.
    """
    user = credentials.user
    has_secret = credentials.password or credentials.password_file or credentials.token or credentials.token_file
    if error.detail != "no_login" or not user or has_secret:
        return error
    message = f"wrong name: the subject alternative names of user.{user}.crt lack URI:narad:user:{user}"
    return NaradError(error.code, message, "have it issued with that name", detail=error.detail)


def _no_certificate(why: str) -> NaradError:
    """Returns the error for a certificate that is missing or cannot be read."""
    hint = "set NARAD_CERTS_DIR or certs_dir to the files that narad cert has made"
    return NaradError("refused", f"no certificate: {why}", hint, detail="no_certificate")


def _login(credentials: Credentials) -> tuple[str, str] | None:
    """Returns the user and secret to log in with, or None. A token has an empty user."""
    password = _secret(credentials.password_file) or credentials.password
    if credentials.user and password:
        return credentials.user, password
    if token := _secret(credentials.token_file) or credentials.token:
        return "", token.strip()
    if password:
        raise NaradError("invalid", "a password needs a user", "set NARAD_USER or user")
    return None


def _secret(path: str | Path | None) -> str | None:
    """Returns the one line of a file that holds a password or token, or None without a path."""
    if not path:
        return None
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            line = file.read(_SECRET_MAX_CHARS).strip("\r\n")
    except OSError as cause:
        raise NaradError("invalid", f"cannot read {path}: {cause.strerror}", "check the path and its owner") from None
    if not re.fullmatch("[^\n\0\ufffd]+", line):
        raise NaradError("invalid", f"cannot read a secret from {path}", "it must have one line of UTF-8 text")
    return line
