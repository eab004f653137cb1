"""What a record carries beside its key and value: headers, and when it is due.

Types are checked here. Bounds are left to the node, which refuses a record without the others of its batch.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple, TypedDict

#: The headers that Narad writes, and refuses from producers.
_OWN_PREFIX = "narad."
#: What a node counts beside names and values, at most: 32 bytes and two lengths a header, and a record's two times.
_HEADER_COST_BYTES = 40
_RECORD_COST_BYTES = 18
_UINT64_MAX = (1 << 64) - 1
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MS = timedelta(milliseconds=1)


class Options(TypedDict, total=False):
    """The keywords of `Record`."""

    headers: Mapping[str, str | bytes] | None
    delay: timedelta | None
    delay_ms: int | None
    at: datetime | None
    at_ms: int | None


class Extras(NamedTuple):
    """Never changed, so records can share it."""

    headers: dict[str, bytes] = {}
    delay_ms: int = 0
    at_ms: int = 0
    #: These came from a node, and not from the caller.
    headers_were_read: bool = False
    time_was_read: bool = False

    def changed(self, options: Options) -> Extras:
        """With new headers, or a new due time in place of the old one, or both."""
        if unknown := options.keys() - Options.__optional_keys__:
            raise TypeError(f"Record has no argument {min(unknown)!r}")
        extras = self
        if "headers" in options:
            extras = extras._replace(headers=_headers(options["headers"]), headers_were_read=False)
        if options.keys() - {"headers"}:
            delay_ms = _ms("delay", _delay_ms(options.get("delay")), options.get("delay_ms"))
            at_ms = _ms("at", _at_ms(options.get("at")), options.get("at_ms"))
            extras = extras._replace(delay_ms=delay_ms, at_ms=at_ms, time_was_read=False)
        return extras

    def fields(self) -> dict[str, Any]:
        """What is produced of them: nothing, or fields among which is `headers`."""
        headers = [
            {"name": name, "value": value}
            for name, value in self.headers.items()
            if not (self.headers_were_read and name.startswith(_OWN_PREFIX))
        ]
        if not self.time_was_read and (self.delay_ms or self.at_ms):
            return {"headers": headers, "delayMs": self.delay_ms, "atMs": self.at_ms}
        return {"headers": headers} if headers else {}


NO_EXTRAS = Extras()


def extras_bytes(headers: list[dict[str, Any]]) -> int:
    """Their part in the size of a call; never less than the node counts."""
    sizes = [len(one["name"].encode()) + len(one["value"]) + _HEADER_COST_BYTES for one in headers]
    return sum(sizes) + _RECORD_COST_BYTES


def _headers(given: object) -> dict[str, bytes]:
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise TypeError(f"headers must be a dict, not {type(given).__name__}")
    headers = {}
    for name, value in given.items():
        if not isinstance(name, str):
            raise TypeError(f"the name of a header must be a str, not {type(name).__name__}")
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(f"the header {name!r} must be str or bytes, not {type(value).__name__}")
        # A name with a surrogate, or a subclass of str, would fail the call that this record shares with others.
        headers[name.encode().decode()] = value.encode() if isinstance(value, str) else bytes(value)
    return headers


def _delay_ms(delay: object) -> int | None:
    if delay is None:
        return None
    if not isinstance(delay, timedelta):
        raise TypeError(f"delay must be a timedelta, not {type(delay).__name__}; delay_ms takes a number")
    whole_ms, rest = divmod(delay, _MS)
    return whole_ms + bool(rest)  # up, so that no record is early


def _at_ms(at: object) -> int | None:
    if at is None:
        return None
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {type(at).__name__}; at_ms takes a number")
    if at.utcoffset() is None:
        raise ValueError("at must have a time zone, as datetime.now(timezone.utc) has")
    return max(-((_EPOCH - at) // _MS), 1)  # 0 would be no time, where the node should refuse one so early


def _ms(name: str, converted_ms: int | None, given_ms: object) -> int:
    if converted_ms is not None and given_ms is not None:
        raise TypeError(f"give {name} or {name}_ms, not both")
    ms = converted_ms if given_ms is None else given_ms
    if ms is None:
        return 0
    if type(ms) is not int:
        raise TypeError(f"{name}_ms must be an int, not {type(ms).__name__}")
    if ms < 0:
        raise ValueError(f"{name} must not be negative")
    return min(ms, _UINT64_MAX)
