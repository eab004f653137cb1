"""The name under which nodes list a client among a topic's consumers."""

from __future__ import annotations

import functools
import os
import re
import socket
import sys
from pathlib import Path

#: The longest name that a node takes.
_NAME_MAX_BYTES = 128
#: Control characters, and the surrogates that stand for bytes which are not UTF-8.
_REFUSED = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def chosen_name(name: str | None) -> str:
    """Returns the caller's name, or else that in NARAD_CONSUMER, or "".

    Raises if a node would refuse it.
    """
    source = "name" if name else "NARAD_CONSUMER"
    if name is not None and not isinstance(name, str):
        raise TypeError(f"name must be a str, not {type(name).__name__}")

    if not name:
        name = os.environ.get("NARAD_CONSUMER", "")
    if _REFUSED.search(name) or len(name.encode()) > _NAME_MAX_BYTES:
        raise ValueError(f"{source} must be at most {_NAME_MAX_BYTES} bytes of UTF-8 without control characters")
    return name


@functools.cache
def process_name(pid: int) -> str:
    """Returns the default name of this process, as in `mailer.py@host:4711`.

    Callers pass the current process id, so that a forked child does not get the cached name of its
    parent.
    """
    path = Path(sys.argv[0] if sys.argv else "")
    program = path.parent.name if path.name == "__main__.py" else path.name
    if program in ("", "-", "-c", "-m"):  # `sys.argv` names no script
        program = "python"

    name = _REFUSED.sub("", f"{program}@{socket.gethostname()}:{pid}")

    # A long name keeps its end, since that tells processes apart.
    return name.encode()[-_NAME_MAX_BYTES:].decode(errors="ignore")
