"""The releases of nodes that this client works with.

A node ignores the fields of a call that it does not know, so an old one would store a job without
its headers, or create a topic without its settings. The handshake therefore refuses such a node
before any other call is sent.
"""

from __future__ import annotations

import re

from .._errors import NaradError

Release = tuple[int, ...]

#: Both rise with each release, since a release works only beside the one before it.
_OLDEST_NODE = "0.21.0"
_OWN_RELEASE = "0.22.0"
_VERSION = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})")


def release_of(version: str) -> Release:
    """Returns the three numbers of a version. Text without them counts as older than any release."""
    found = _VERSION.match(version)
    return tuple(map(int, found.groups())) if found else ()


def too_old_error(node: str, version: str) -> NaradError | None:
    """Returns the error for a node that this client cannot work with, or None."""
    if release_of(version) >= release_of(_OLDEST_NODE):
        return None

    message = f"{node} runs {version or 'an unknown release'}, and this client needs {_OLDEST_NODE} or later"
    hint = f"upgrade all nodes to {_OLDEST_NODE} first, or stop all nodes and start {_OWN_RELEASE}"
    return NaradError("unsupported", message, hint)
