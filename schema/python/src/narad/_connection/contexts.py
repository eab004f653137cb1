"""Which cluster a client talks to, and as whom: arguments, then variables, then the context of NARAD_CONTEXT."""

from __future__ import annotations

import dataclasses
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .._credentials import TLS_MODES, Credentials
from .._process.green import log

#: As for the command line.
_FILE_MAX_BYTES = 1 << 20
_IDENTITY = ("user", "as_node", "password_file", "token_file")
_KEYS = ("server", "certs_dir", "tls", *_IDENTITY)


def resolve(
    servers: Sequence[str] | None, credentials: Credentials | None, context: str | None
) -> tuple[Sequence[str], Credentials]:
    """The file's `current` is never read: a program must not change its cluster with `narad context use`."""
    listed = _split(os.environ.get("NARAD_SERVER", "")) if context is None else []
    name = context
    if name is None and (servers is None or credentials is None):
        name = os.environ.get("NARAD_CONTEXT", "").strip() or None
    if name is None:
        return listed or ["127.0.0.1"] if servers is None else servers, credentials or Credentials.from_env()
    path = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "narad", "contexts.toml")
    try:
        saved = _find(_read(path), name)
        main = _split(",".join(saved.pop("server", [])))
        if servers is None:
            if not (servers := listed or main):
                raise ValueError("it has no server")
            if not set(servers) <= set(main):
                log(logging.WARNING, "NARAD_SERVER overrides the context %r: this goes to %s", name, ",".join(servers))
        return servers, credentials or _credentials(saved, is_argument=context is not None)
    except (OSError, ValueError) as cause:
        why = cause.strerror if isinstance(cause, OSError) else cause
        raise ValueError(f"cannot use the context {name!r} of {path}: {why}; see narad context list") from None


def _split(servers: str) -> list[str]:
    return servers.replace(",", " ").split()


def _read(path: Path) -> dict[str, Any]:
    if sys.version_info >= (3, 11):
        import tomllib
    else:
        import tomli as tomllib
    with path.open("rb") as file:
        data = file.read(_FILE_MAX_BYTES + 1)
    if len(data) > _FILE_MAX_BYTES:
        raise ValueError("the file is larger than 1 MiB")
    text = data.decode(errors="replace").lstrip("\ufeff")
    if "\0" in text or "\ufffd" in text:
        raise ValueError("the file must be saved as UTF-8")
    try:
        return dict(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        blank = "; the file has a no-break space (U+00A0)" if "\xa0" in text else ""
        raise ValueError(f"{error}{blank}") from None


def _find(file: dict[str, Any], name: str) -> dict[str, Any]:
    """No error quotes a value, which may be a misplaced secret."""
    contexts = file["contexts"] if isinstance(file.get("contexts"), dict) else {}
    if not isinstance(saved := contexts.get(name), dict):
        raise ValueError(f"it is not among {sorted(contexts)}")
    for key, value in saved.items():
        if key not in _KEYS:
            raise ValueError(f"the key {key!r} is none of {', '.join(_KEYS)}")
        texts = value if key == "server" else [value]
        if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
            raise ValueError(f"{key} must be {'a list of addresses' if key == 'server' else 'text'} in quotes")
    if saved.get("tls", "") not in TLS_MODES:
        raise ValueError("tls is off, optional or required")
    return {**saved, "tls": TLS_MODES[saved.get("tls", "")]}


def _credentials(saved: dict[str, Any], *, is_argument: bool) -> Credentials:
    given = {key: value for key, value in dataclasses.asdict(Credentials.from_env()).items() if value is not None}
    if is_argument:  # the variables only supply the secret, which a context never holds
        secret = "password" if "user" in saved else "token"
        has_file = saved.keys() & {"password_file", "token_file"}
        given = {key: value for key, value in given.items() if key.startswith(secret) and not has_file}
    elif given.keys() & {"user", "token", "token_file"}:  # another identity replaces the saved one as a whole
        saved = {key: value for key, value in saved.items() if key not in _IDENTITY}
    if "as_node" in saved:
        raise ValueError("it logs in as a node, and this client only as a user")
    return Credentials(**{**saved, **given})
