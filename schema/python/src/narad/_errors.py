"""Exceptions, and which codes allow another attempt."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import capnp

if TYPE_CHECKING:
    from ._records import Placed

#: Codes of calls that may be sent again as they are, soon or at another node.
TRY_AGAIN = frozenset(
    {"busy", "diskFull", "notOwner", "frozen", "closed", "notLeader", "unavailable", "shuttingDown", "dead"}
)
#: Codes that leave open whether the change happened.
UNKNOWN = frozenset({"unknownOutcome", "timeout", "internal"})
TRANSIENT = TRY_AGAIN | UNKNOWN
#: Codes after which another node may do better than the same one.
ELSEWHERE = frozenset({"diskFull", "shuttingDown", "internal"})
#: The longest delay or lease that a node takes: 12 hours.
LEASE_MAX_MS = 43_200_000
#: What a node keeps of a nack's reason.
_REASON_MAX_BYTES = 512


class NaradError(Exception):
    """A call has failed. `code` is an `ErrorCode` of common.capnp; `detail` tells refusals apart."""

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
        except (capnp.KjException, RuntimeError):  # a newer node's code
            code = f"code{error.code.raw}"
        return NaradError(code, error.message, error.hint, error.retryAfterMs, error.detail)


class ProduceError(NaradError):
    """Records of a batch have failed. `results` has a `Placed` or a `NaradError` for each, in order."""

    def __init__(self, results: list[Placed | NaradError]) -> None:
        failed = [one for one in results if isinstance(one, NaradError)]
        first = failed[0]
        message = f"{len(failed)} of {len(results)} records failed, the first because: {first.message}"
        super().__init__(first.code, message, first.hint, first.retry_after_ms, first.detail)
        self.results = results

    def __reduce__(self) -> tuple[Any, ...]:
        return ProduceError, (self.results,)


class Retry(Exception):
    """Raised by a worker's handler: deliver the record again after `delay_ms`. None: as a nack without a delay.

    If this was its last delivery, its dead letter has `reason` as the header `narad.reason`.
    """

    #: For subclasses with a constructor of their own.
    delay_ms = 0
    reason = ""
    _names_delay = False

    def __init__(self, delay_ms: int | None = None, reason: str = "") -> None:
        if not 0 <= (delay_ms or 0) <= LEASE_MAX_MS:
            raise ValueError(f"delay_ms must be from 0 to {LEASE_MAX_MS}")
        super().__init__(delay_ms or 0)
        self._names_delay = delay_ms is not None
        self.delay_ms = int(delay_ms or 0)
        if reason:
            self.reason = reason


def cut_reason(reason: str) -> str:
    """Whole characters that a node keeps, with surrogates as escapes."""
    return reason[:_REASON_MAX_BYTES].encode(errors="backslashreplace")[:_REASON_MAX_BYTES].decode(errors="ignore")


def reason_of(error: BaseException) -> str:
    """Why a handler has failed: the reason of a `Retry`, or else one line as in `ValueError: text`."""
    name = type(error).__name__
    try:
        if isinstance(error, Retry):
            return cut_reason(str(error.reason or ""))
        lines = cut_reason(str(error).lstrip()).splitlines()
    except BaseException:  # whatever a broken `__str__` raises, the record must go back
        lines = []
    return cut_reason(f"{name}: {lines[0]}" if lines else name)
