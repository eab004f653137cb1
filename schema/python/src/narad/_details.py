"""The detail of a failure: a stack trace or other text, cut to what a node keeps."""

from __future__ import annotations

import os
import re
import traceback

from ._errors import telling_exception

#: What a node keeps of a detail.
_MAX_BYTES = 4_096
#: What the beginning of a long message or text keeps, however much else there is.
_HEAD_BYTES = 1_024
_GAP = b"\n[...]\n"
#: A frame of the code that calls handlers. In an exception group, bars come before it.
_WORKER_FRAME = re.compile(rf'[ |]*File "{re.escape(os.path.dirname(__file__))}.(_worker|_blocking.handler_threads)')


def read_detail(given: object, reason: object = None) -> str:
    """The text that a node keeps of anything that is given as a detail. None stands for the reason's trace."""
    if given is None:
        return trace_of(reason) if isinstance(reason, BaseException) else ""
    if isinstance(given, BaseException):
        return trace_of(given)

    text = _encoded(given.decode(errors="backslashreplace") if isinstance(given, (bytes, bytearray)) else str(given))
    if len(text) > _MAX_BYTES:
        text = text[:_HEAD_BYTES] + _GAP + text[_HEAD_BYTES + len(_GAP) - _MAX_BYTES :]
    return text.decode(errors="ignore")


def trace_of(error: BaseException) -> str:
    """As Python prints it. It is empty for an exception that was never raised and has no cause."""
    try:
        if error.__traceback__ is None and error.__cause__ is None:
            return ""

        text = _joined(_parts(error))
        if len(text) > _MAX_BYTES:
            text = _shortened(telling_exception(error))
        return text.decode(errors="ignore").strip("\n")
    except BaseException:  # whatever a broken exception raises, the record must go back
        return ""


def _shortened(error: BaseException) -> bytes:
    """The innermost frames that fit, and then the beginning of the message."""
    parts = _parts(error)
    message_at = len(parts) - len(traceback.format_exception_only(type(error), error))
    frames = _joined(parts[:message_at])
    message = _joined(parts[message_at:])[: max(_MAX_BYTES - len(frames), _HEAD_BYTES)]

    room = _MAX_BYTES - len(message)
    if len(frames) > room:
        whole_lines = frames[len(frames) + len(_GAP) - room :].partition(b"\n")[2]
        frames = _GAP + whole_lines
    return (frames + message)[:_MAX_BYTES]


def _parts(error: BaseException) -> list[str]:
    parts = traceback.format_exception(type(error), error, error.__traceback__)
    return [part for part in parts if not _WORKER_FRAME.match(part)]


def _joined(parts: list[str]) -> bytes:
    return _encoded("".join(parts))


def _encoded(text: str) -> bytes:
    """Surrogates become escapes, and so does the zero byte, which would end the schema's text."""
    return text.replace("\0", "\\x00").encode(errors="backslashreplace")
