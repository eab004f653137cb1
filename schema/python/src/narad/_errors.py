"""Exceptions, and which codes allow another attempt."""

from __future__ import annotations

import re
import sys
import traceback
import warnings
from datetime import timedelta
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Union

import capnp

from ._numbers import Millis, WrongArgument, duration, remaining_ms

if TYPE_CHECKING:
    from ._records import Placed

#: Codes of calls that may be sent again as they are, soon or at another node.
TRY_AGAIN = frozenset(
    {"busy", "diskFull", "notOwner", "frozen", "closed", "notLeader", "unavailable", "shuttingDown", "dead"}
)
#: Codes that leave open whether the change happened.
UNKNOWN = frozenset({"unknownOutcome", "timeout", "internal"})
TRANSIENT = TRY_AGAIN | UNKNOWN
#: Codes after which no call can use a lease.
LEASE_GONE = frozenset({"staleLease", "unknownTopic", "unknownPartition"})
#: What a node keeps of a nack's reason.
_REASON_MAX_BYTES = 512
#: A terminal's escape sequences: colours and the like, strings such as links, and the rest. Each may be cut short.
_ESCAPES = re.compile(r"\x1b(\[[ -?]*[@-~]?|[]PX^_][^\x07\x1b]*\x07?|[ -/]*[0-~]?)")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f]")

Reason = Union[str, bytes, BaseException]
_REASONS = (str, bytes, bytearray, BaseException)


def counted(count: int, singular: str, plural: str) -> str:
    """Returns a count with the words that agree with it, as in "1 record is"."""
    return f"{count} {singular if count == 1 else plural}"


def is_foreign(error: BaseException) -> bool:
    """Returns whether the program's own code has raised this, as a signal handler can in a call."""
    frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
    return frame.f_globals.get("__name__", "").partition(".")[0] not in ("narad", "capnp")


def raise_if_foreign(error: BaseException) -> None:
    """Raises the error again if it is the program's, so that an `except` does not replace it."""
    if is_foreign(error):
        raise error


def warn(message: str) -> None:
    """Issues a warning that names the line which has called the package, if on this thread."""
    names = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe())]
    own_frames = next((at for at, name in enumerate(names) if not name.startswith("narad.")), 0)
    warnings.warn(message, stacklevel=own_frames + 1)


class NaradError(Exception):
    """A call has failed. `code` is an `ErrorCode` of common.capnp; `detail` tells refusals apart."""

    _local_cause: LocalCause | None = None

    def __init__(self, code: str, message: str, hint: str = "", retry_after_ms: int = 0, detail: str = "") -> None:
        super().__init__(code, message, hint, retry_after_ms, detail)
        self.code = code
        self.message = message
        self.hint = hint
        self.retry_after_ms = retry_after_ms
        self.detail = detail
        #: In a batch: the call failed, and not this item alone.
        self.whole_call = False

    def __str__(self) -> str:
        return f"{self.message} ({self.code})" + (f"; {self.hint}" if self.hint else "")

    @staticmethod
    def read(error: Any) -> NaradError:
        """From the schema's `Error`."""
        try:
            code = str(error.code)
        except (capnp.KjException, RuntimeError) as cause:  # a newer node's code
            raise_if_foreign(cause)
            code = f"code{error.code.raw}"
        return NaradError(code, error.message, error.hint, error.retryAfterMs, error.detail)


def errors_of(results: list[Any], codes: frozenset[str]) -> dict[int, NaradError]:
    """Returns the errors among the results that have one of these codes, by their index."""
    return {at: result for at, result in enumerate(results) if type(result) is NaradError and result.code in codes}


def any_failed(results: list[Any]) -> bool:
    """Returns whether any result is an error.

    This form is faster than a loop in Python, which would show in the time of every record.
    """
    return NaradError in set(map(type, results))


class LocalCause(Enum):
    """Why this package has made an error of its own, where the code does not tell it."""

    EXPIRED = auto()
    TOO_OLD = auto()


def with_local_cause(error: NaradError, cause: LocalCause) -> NaradError:
    error._local_cause = cause
    return error


class ProduceError(NaradError):
    """Records of a batch have failed. `results` has a `Placed` or a `NaradError` for each, in order."""

    def __init__(self, results: list[Placed | NaradError]) -> None:
        failed = [result for result in results if isinstance(result, NaradError)]
        first = failed[0]
        records = counted(len(results), "record", "records")
        message = f"{len(failed)} of {records} failed, the first because: {first.message}"
        super().__init__(first.code, message, first.hint, first.retry_after_ms, first.detail)
        self.results = results

    def __reduce__(self) -> tuple[Any, ...]:
        return ProduceError, (self.results,)


class GapError(NaradError):
    """A replay has met deleted or damaged records. A new one can begin at `next_offset`."""

    next_offset: int = 0


class Retry(Exception):
    """Raised by a worker's handler: deliver the record again after a delay.

    It takes a delay (ms or a timedelta), a reason (text or an exception), or both in any order.
    Without a delay, the topic's backoff applies, or the worker's own if the topic has none.
    The delay is bounded as that of `Postpone`.
    If this was its last delivery, its dead letter has `reason` as the header `narad.reason`.
    """

    #: For subclasses with a constructor of their own.
    delay_ms = 0
    reason = ""
    _names_delay = False

    def __init__(
        self,
        delay_ms: Millis | Reason | None = None,
        reason: Reason | Millis | None = "",
        *,
        delay: Millis | None = None,
    ) -> None:
        first, second = delay_ms, reason
        if isinstance(first, _REASONS):
            if isinstance(first, str) and re.fullmatch(r"\s*[\d.]+\s*(ms|s|m|h)?\s*", first):
                raise WrongArgument(f"{first!r} is text: give a delay in ms or as a timedelta, and a reason as reason=")
            first, second = None if second == "" else second, first

        if first is not None and delay is not None:
            raise WrongArgument("give delay or delay_ms, not both")
        if first is None and delay is None:
            self.delay_ms = 0
            self._names_delay = False
        else:
            self.delay_ms = remaining_ms("the delay of Retry", first if delay is None else delay)
            self._names_delay = True

        super().__init__(self.delay_ms)
        if second:
            self.reason = second if isinstance(second, str) else read_reason(second)


class Postpone(Exception):
    """Raised by a worker's handler: not now. The record comes again after `delay`, and this delivery does not count.

    A negative `delay` means at once, and the worker shortens one of more than 12 hours to that.
    """

    #: For subclasses with a constructor of their own.
    delay_ms = 5_000

    def __init__(self, delay: timedelta = timedelta(milliseconds=delay_ms)) -> None:
        name = "the delay of Postpone"
        self.delay_ms = remaining_ms(name, duration(name, delay))
        super().__init__(delay)


class Reject(Exception):
    """Raised by a worker's handler: never. The record becomes a dead letter at once, with `reason` as `narad.reason`.

    If the topic has no dead-letter topic, the worker logs that, and the record is retried as after any failure.
    """

    #: For subclasses with a constructor of their own.
    reason = ""

    def __init__(self, reason: Reason | None = "") -> None:
        self.reason = read_reason(reason)
        super().__init__(self.reason)


class TimeLimitExceeded(Exception):
    """Stands for a handler that has passed the worker's time limit. Its text is the reason of the retry."""


def read_reason(given: object) -> str:
    """Converts anything that is given as a reason to the text that a node keeps."""
    if isinstance(given, BaseException):
        return reason_of(given)
    if isinstance(given, (bytes, bytearray)):
        return cut_reason(given[: 2 * _REASON_MAX_BYTES].decode(errors="backslashreplace"))
    return cut_reason("" if given is None else str(given))


def cut_reason(reason: str) -> str:
    """Cuts a reason to the whole characters that a node keeps, with surrogates as escapes."""
    return reason[:_REASON_MAX_BYTES].encode(errors="backslashreplace")[:_REASON_MAX_BYTES].decode(errors="ignore")


def leaves(error: BaseException) -> list[BaseException]:
    """Returns the exceptions in a group and its nested groups, in order.

    Any other exception is its own leaf.
    """
    found = []
    seen = set()
    stack = [error]

    while stack:
        current = stack.pop()
        if id(current) not in seen:
            seen.add(id(current))
            if members := _members(current):
                stack += reversed(members)
            else:
                found.append(current)
    return found or [error]


def _members(error: Any) -> list[BaseException]:
    """Returns the direct members of an exception group, or nothing for another exception."""
    # The name also finds the groups of the package `exceptiongroup`, which programs use before Python 3.11.
    if not any(kind.__name__ == "BaseExceptionGroup" for kind in type(error).__mro__):
        return []

    try:
        return [member for member in error.exceptions if isinstance(member, BaseException)]
    except BaseException:  # whatever a broken subclass raises, the record must go back
        return []


def telling_exception(error: BaseException) -> BaseException:
    """Returns the leaf that best says what went wrong.

    That is the first real error, or else a `Retry` or `Reject`.
    """
    return min(leaves(error), key=lambda leaf: (isinstance(leaf, Postpone), isinstance(leaf, (Retry, Reject))))


def reason_of(error: BaseException) -> str:
    """Returns why a handler has failed, in one line.

    That is the reason of a `Retry` or `Reject`, or else as in `ValueError: first line`.
    """
    error = telling_exception(error)
    name = type(error).__name__
    try:
        if isinstance(error, (Retry, Reject)):
            return _plain_line(read_reason(error.reason))
        if isinstance(error, TimeLimitExceeded):
            return str(error)
        lines = _ESCAPES.sub("", str(error)).lstrip()[:_REASON_MAX_BYTES].splitlines()
    except BaseException:  # whatever a broken `__str__` raises, the record must go back
        lines = []
    return _plain_line(f"{name}: {lines[0]}" if lines else name)


def _plain_line(text: str) -> str:
    """Removes escape sequences and control characters, and cuts the text to a reason's size."""
    return cut_reason(_CONTROLS.sub(" ", _ESCAPES.sub("", text)).strip())
