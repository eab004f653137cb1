"""What a record carries beside its key and value: headers, when it is due, and its dedup id.

Types are checked here. Bounds are left to the node, which refuses a record without the others of its batch.
"""

from __future__ import annotations

import math
import numbers
import os
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict, Union
from uuid import UUID

from ._numbers import Millis, WrongArgument, millis

#: The headers that Narad writes, and refuses from producers.
_OWN_PREFIX = "narad."
#: What a node counts beside names and values, at most: 32 bytes and two lengths a header, and a record's three times.
_HEADER_COST_BYTES = 40
_RECORD_COST_BYTES = 26
#: 128 bits in hex, so that no two are alike and every interface can show them.
_RANDOM_ID_BYTES = 32
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MS = timedelta(milliseconds=1)
_NO_PRIORITY = (
    "Record has no argument 'priority'; use a topic for each, and a worker of several: "
    'work(["urgent", "normal"], handler)'
)

#: What stands for bytes in a header or a dedup id.
Text = Union[str, bytes, float, UUID]


class Options(TypedDict, total=False):
    """The keywords of `Record`."""

    headers: Mapping[str, Text] | Sequence[tuple[str, Text]] | None
    delay: timedelta | None
    delay_ms: Millis | None
    at: datetime | None
    at_ms: float | None
    dedup_id: Text | None


class Extras(NamedTuple):
    """A record's headers, due time and dedup id. It is immutable, so records can share it."""

    headers: dict[str, bytes] = {}
    delay_ms: int = 0
    at_ms: int = 0
    #: These came from a node, and not from the caller.
    headers_were_read: bool = False
    time_was_read: bool = False
    #: These come last, so that earlier pickles fit.
    dedup_id: bytes | None = None
    id_was_read: bool = False

    def changed(self, options: Options) -> Extras:
        """Returns a copy in which `options` replace the headers, due time or id that they name."""
        if unknown := options.keys() - Options.__optional_keys__:
            raise TypeError(_NO_PRIORITY if "priority" in unknown else f"Record has no argument {min(unknown)!r}")
        extras = self
        if "headers" in options:
            extras = extras._replace(headers=_headers(options["headers"]), headers_were_read=False)
        if "dedup_id" in options:
            extras = extras._replace(dedup_id=id_bytes(options["dedup_id"]), id_was_read=False)
        if options.keys() - {"headers", "dedup_id"}:
            delay_ms = span_ms("delay", options.get("delay"), options.get("delay_ms"))
            at_ms = _ms("at", _at_ms(options.get("at")), options.get("at_ms"))
            extras = extras._replace(delay_ms=delay_ms, at_ms=at_ms, time_was_read=False)
        return extras

    def fields(self) -> dict[str, Any]:
        """Returns the fields to produce. If there are any, `headers` is among them."""
        headers = [
            {"name": name, "value": value}
            for name, value in self.headers.items()
            if not (self.headers_were_read and name.startswith(_OWN_PREFIX))
        ]
        fields: dict[str, Any] = {}
        if not self.time_was_read and (self.delay_ms or self.at_ms):
            fields = {"delayMs": self.delay_ms, "atMs": self.at_ms}
        if not self.id_was_read and self.dedup_id is not None:
            fields["dedupId"] = self.dedup_id
        if fields or headers:
            fields["headers"] = headers
        return fields


NO_EXTRAS = Extras()


def extras_bytes(item: dict[str, Any]) -> int:
    """Returns how much a record's extras add to a call. It is never less than the node counts."""
    sizes = [len(header["name"].encode()) + len(header["value"]) + _HEADER_COST_BYTES for header in item["headers"]]
    return sum(sizes) + len(item.get("dedupId", b"")) + _RECORD_COST_BYTES


def id_bytes(given: object) -> bytes | None:
    """Converts a dedup id to bytes. None stays None."""
    if isinstance(given, bool):
        raise TypeError("dedup_id must be the id itself; Client(dedup_ids=True) gives random ones")
    return None if given is None else _text_bytes("dedup_id", given)


def _text_bytes(what: str, given: object) -> bytes:
    """Converts a header's value or a dedup id to bytes.

    Numbers and bools become the text that JSON has for them, as in the node's other interfaces.
    """
    if isinstance(given, (bytes, bytearray, memoryview)):
        return bytes(given)
    if isinstance(given, bool):
        return b"true" if given else b"false"
    if isinstance(given, numbers.Integral):
        return b"%d" % int(given)
    if not isinstance(given, (str, float, Decimal, UUID)):
        raise TypeError(f"{what} must be str, bytes, a number or a UUID, not {type(given).__name__}")
    try:
        return (given if isinstance(given, str) else str(given)).encode()
    except UnicodeEncodeError as error:
        error.reason = f"{what} has a surrogate, which UTF-8 cannot hold"
        raise


def give_id(items: list[dict[str, Any]], dedup_id: object) -> None:
    """Sets the dedup id of the only record in `items`."""
    if len(items) != 1 or "dedupId" in items[0]:
        raise ValueError("dedup_id is for one record without an id; in a batch, give each Record its own")
    items[0] = {"headers": [], **items[0], "dedupId": id_bytes(dedup_id)}


def give_random_ids(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Gives a random dedup id to each record without one, and returns those records.

    The ids come from the system, since the program may have seeded `random`.
    """
    changed_items = []
    digits = os.urandom(len(items) * _RANDOM_ID_BYTES // 2).hex().encode()
    for at, item in zip(range(0, len(digits), _RANDOM_ID_BYTES), items):
        if "dedupId" not in item:
            item["dedupId"] = digits[at : at + _RANDOM_ID_BYTES]
            item.setdefault("headers", [])
            changed_items.append(item)
    return changed_items


def random_id() -> bytes:
    return os.urandom(_RANDOM_ID_BYTES // 2).hex().encode()


def _headers(given: object) -> dict[str, bytes]:
    """Checks a dict or a list of pairs, and returns it as headers with values in bytes."""
    if given is None:
        return {}
    if isinstance(given, (list, tuple)) and all(isinstance(pair, (list, tuple)) and len(pair) == 2 for pair in given):
        pairs = len(given)
        given = dict(given)
        if len(given) < pairs:
            raise ValueError("headers has a name twice")
    if not isinstance(given, Mapping):
        kind = f"{type(given).__name__}{' of other things' if isinstance(given, (list, tuple)) else ''}"
        raise TypeError(f"headers must be a dict or a list of pairs, not {kind}")
    headers = {}
    for name, value in given.items():
        if not isinstance(name, str):
            raise TypeError(f"the name of a header must be a str, not {type(name).__name__}")
        # A name with a surrogate, or a subclass of str, would fail the call that this record shares with others.
        headers[name.encode().decode()] = _text_bytes(f"the header {name!r}", value)
    return headers


def span_ms(name: str, span: object, given_ms: object) -> int:
    """Returns the ms of a pair of keywords such as `delay` and `delay_ms`, or 0 without either."""
    return _ms(name, _delay_ms(name, span), given_ms)


def _delay_ms(name: str, delay: object) -> int | None:
    """Converts a timedelta to ms. None stays None."""
    if delay is None:
        return None
    if not isinstance(delay, timedelta):
        raise TypeError(f"{name} must be a timedelta, not {type(delay).__name__}; {name}_ms takes a number")
    return millis(name, delay, most=math.inf)


def _at_ms(at: object) -> int | None:
    """Converts an aware datetime to ms since 1970, rounded up. None stays None."""
    if at is None:
        return None
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {type(at).__name__}; at_ms takes a number")
    if at.utcoffset() is None:
        raise ValueError("at must have a time zone, as datetime.now(timezone.utc) has")

    at_ms = -((_EPOCH - at) // _MS)
    return max(at_ms, 1)  # 0 would mean no time, but the node should refuse one so early


def _ms(name: str, converted_ms: int | None, given_ms: object) -> int:
    """Returns the ms of whichever of `name` and `name_ms` was given, or 0. Both are refused."""
    if converted_ms is not None and given_ms is not None:
        raise TypeError(f"give {name} or {name}_ms, not both")
    ms = converted_ms if given_ms is None else given_ms
    if name == "at" and isinstance(ms, timedelta):
        raise WrongArgument("at_ms is a time since 1970; delay takes a timedelta")
    return 0 if ms is None else millis(f"{name}_ms", ms, most=math.inf)
