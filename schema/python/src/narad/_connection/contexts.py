"""Decides which cluster a client talks to, and as whom.

The client's arguments come first, then the NARAD_* variables, and then the saved context that
NARAD_CONTEXT names. A context that the program names counts as an argument.
"""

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

#: The command line has the same limit for the file of contexts.
_FILE_MAX_BYTES = 1 << 20
_IDENTITY_KEYS = ("user", "as_node", "password_file", "token_file")
_KEYS = ("server", "certs_dir", "tls", *_IDENTITY_KEYS)


def resolve(
    servers: Sequence[str] | None, credentials: Credentials | None, context: str | None
) -> tuple[Sequence[str], Credentials]:
    """Returns the servers and credentials to use, given the client's arguments.

    With a `context` argument, NARAD_SERVER and NARAD_CONTEXT are ignored.

    The `current` entry of the contexts file is never read, since a program must not change its
    cluster when somebody runs `narad context use`.
    """
    env_servers: list[str] = []
    if context is None:
        env_servers = _split_servers(os.environ.get("NARAD_SERVER", ""))

    name = context
    if name is None and (servers is None or credentials is None):
        name = os.environ.get("NARAD_CONTEXT", "").strip() or None

    if name is None:
        if servers is None:
            servers = env_servers or ["127.0.0.1"]
        if not credentials:
            credentials = Credentials.from_env()
        return servers, credentials

    config_home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    path = Path(config_home, "narad", "contexts.toml")
    try:
        saved = _find_context(_read_contexts_file(path), name)
        saved_servers = _split_servers(",".join(saved.pop("server", [])))
        if servers is None:
            servers = _choose_servers(name, saved_servers, env_servers)
        if not credentials:
            credentials = _merge_credentials(saved, is_argument=context is not None)
        return servers, credentials
    except (OSError, ValueError) as cause:
        reason = cause.strerror if isinstance(cause, OSError) else cause
        raise ValueError(f"cannot use the context {name!r} of {path}: {reason}; see narad context list") from None


def _choose_servers(context_name: str, saved_servers: list[str], env_servers: list[str]) -> list[str]:
    """Returns the servers of NARAD_SERVER, or else the context's.

    Warns if they are not all in the context.
    """
    servers = env_servers or saved_servers
    if not servers:
        raise ValueError("it has no server")

    if not set(servers) <= set(saved_servers):
        message = "NARAD_SERVER overrides the context %r: this goes to %s"
        log(logging.WARNING, message, context_name, ",".join(servers))
    return servers


def _split_servers(servers: str) -> list[str]:
    """Splits a list of addresses at commas and white space."""
    return servers.replace(",", " ").split()


def _read_contexts_file(path: Path) -> dict[str, Any]:
    """Parses the TOML file of saved contexts.

    Raises `ValueError` if it is too large or malformed.
    """
    if sys.version_info >= (3, 11):
        import tomllib
    else:
        import tomli as tomllib

    with path.open("rb") as file:
        data = file.read(_FILE_MAX_BYTES + 1)
    if len(data) > _FILE_MAX_BYTES:
        raise ValueError("the file is larger than 1 MiB")

    # U+FEFF is a byte order mark. U+FFFD replaces bytes that are not UTF-8, and UTF-16 has NULs.
    text = data.decode(errors="replace").lstrip("\ufeff")
    if "\0" in text or "\ufffd" in text:
        raise ValueError("the file must be saved as UTF-8")

    try:
        return dict(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        hint = "; the file has a no-break space (U+00A0)" if "\xa0" in text else ""
        raise ValueError(f"{error}{hint}") from None


def _find_context(file: dict[str, Any], name: str) -> dict[str, Any]:
    """Returns the checked settings of the context `name` in the parsed file.

    `tls` is converted to True, False or None. No error quotes a value, since that may be a secret
    in the wrong place.
    """
    contexts = file.get("contexts")
    if not isinstance(contexts, dict):
        contexts = {}

    saved = contexts.get(name)
    if not isinstance(saved, dict):
        raise ValueError(f"it is not among {sorted(contexts)}")

    for key, value in saved.items():
        _check_entry(key, value)

    tls_mode = saved.get("tls", "")
    if tls_mode not in TLS_MODES:
        raise ValueError("tls is off, optional or required")
    return {**saved, "tls": TLS_MODES[tls_mode]}


def _check_entry(key: str, value: object) -> None:
    """Raises `ValueError` if a context may not have this key, or the value has the wrong type."""
    if key not in _KEYS:
        raise ValueError(f"the key {key!r} is none of {', '.join(_KEYS)}")

    if key == "server":
        if not isinstance(value, list) or not all(isinstance(server, str) for server in value):
            raise ValueError(f"{key} must be a list of addresses in quotes")
    elif not isinstance(value, str):
        raise ValueError(f"{key} must be text in quotes")


def _merge_credentials(saved: dict[str, Any], *, is_argument: bool) -> Credentials:
    """Combines a context's credentials with those of the NARAD_* variables.

    `is_argument` says that the program has named the context, and not NARAD_CONTEXT. The variables
    then supply only the secret, and not even that if the context names a file for it. Otherwise
    they override the context.
    """
    variables = dataclasses.asdict(Credentials.from_env())
    from_env = {key: value for key, value in variables.items() if value is not None}

    if is_argument:
        if saved.keys() & {"password_file", "token_file"}:
            from_env = {}
        else:
            secret_kind = "password" if "user" in saved else "token"
            from_env = {key: value for key, value in from_env.items() if key.startswith(secret_kind)}
    elif from_env.keys() & {"user", "token", "token_file"}:
        # An identity from the variables replaces the saved one as a whole.
        saved = {key: value for key, value in saved.items() if key not in _IDENTITY_KEYS}

    if "as_node" in saved:
        raise ValueError("it logs in as a node, and this client only as a user")

    fields = {**saved, **from_env}
    return Credentials(**fields)
