"""The detail of a failure: a stack trace or other text, cut to what a node keeps."""

from __future__ import annotations

import os
import re
import traceback

from ._errors import telling_exception

#: What a node keeps of a detail.
_MAX_BYTES = 4_096
#: How much of the beginning of a long message or text is kept, however much else there is.
_HEAD_BYTES = 1_024
_GAP = b"\n[...]\n"
#: A frame of the code that calls handlers. In an exception group, bars come before it.
_WORKER_FRAME = re.compile(rf'[ |]*File "{re.escape(os.path.dirname(__file__))}.(_worker|_blocking.handler_threads)')


def read_detail(given: object, reason: object = None) -> str:
    """Converts anything that is given as a detail to the text that a node keeps.

    None stands for the trace of `reason`. A long text loses its middle.
    """
    if given is None:
        return trace_of(reason) if isinstance(reason, BaseException) else ""
    if isinstance(given, BaseException):
        return trace_of(given)

    if isinstance(given, (bytes, bytearray)):
        given = given.decode(errors="backslashreplace")
    text = _encoded(str(given))

    if len(text) > _MAX_BYTES:
        tail_bytes = _MAX_BYTES - _HEAD_BYTES - len(_GAP)
        text = text[:_HEAD_BYTES] + _GAP + text[-tail_bytes:]
    return text.decode(errors="ignore")


def trace_of(error: BaseException) -> str:
    """Returns an exception's trace as Python prints it, cut to what a node keeps.

    It is empty for an exception that was never raised and has no cause.
    """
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
    """Returns the innermost frames of a trace that fit, and then the beginning of its message."""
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
    """Returns the formatted parts of a trace, without the frames of the worker itself."""
    parts = traceback.format_exception(type(error), error, error.__traceback__)
    return [part for part in parts if not _WORKER_FRAME.match(part)]


def _joined(parts: list[str]) -> bytes:
    return _encoded("".join(parts))


def _encoded(text: str) -> bytes:
    """Encodes text for the schema, with escapes for surrogates.

    The zero byte is escaped too, since it would end the schema's text.
    """
    return text.replace("\0", "\\x00").encode(errors="backslashreplace")
