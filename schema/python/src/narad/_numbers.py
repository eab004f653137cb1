"""Checks and converts the times and counts that callers pass. Each error names its argument."""

from __future__ import annotations

import math
import numbers
from datetime import timedelta
from decimal import Decimal
from typing import Any, Union

#: Milliseconds, or a timedelta.
Millis = Union[float, timedelta]
#: Seconds, or a timedelta.
Seconds = Union[float, timedelta]

UINT32_MAX = (1 << 32) - 1
UINT64_MAX = (1 << 64) - 1
#: The longest delay or lease that a node takes: 12 hours.
LEASE_MAX_MS = 43_200_000
_MS = timedelta(milliseconds=1)


class WrongArgument(TypeError, ValueError):
    """A wrong argument. It is of both types, since callers catch either for a wrong number."""


def _number(name: str, given: Any, wanted: str) -> Any:
    """Returns `given` if it is a real number, and no bool or NaN. `wanted` goes into the error."""
    if isinstance(given, bool) or not isinstance(given, (numbers.Real, Decimal)):
        raise WrongArgument(f"{name} must be {wanted}, not {type(given).__name__}")
    if not isinstance(given, int) and math.isnan(given):
        raise WrongArgument(f"{name} must be {wanted}, not {given}")
    return given


def count(name: str, given: object, least: int = 0, most: int = UINT32_MAX) -> int:
    """Returns `given` as an int within the bounds. A whole float such as 1e3 is accepted."""
    if type(given) is int and least <= given <= most:
        return given
    number = _number(name, given, "a whole number")
    if not least <= number <= most or number != int(number):
        raise WrongArgument(f"{name} must be a whole number from {least} to {most}, not {given}")
    return int(number)


def millis(name: str, given: object, least: int = 0, most: float = LEASE_MAX_MS) -> int:
    """Converts ms or a timedelta to whole ms within the bounds.

    It rounds up, so that nothing is early, and a short time does not become 0, which stands for a
    default.
    """
    if type(given) is int and least <= given <= min(most, UINT64_MAX):
        return given

    if isinstance(given, timedelta):
        ms = -(-given // _MS)  # rounded up
    else:
        ms = _number(name, given, "a number of ms or a timedelta")
    if ms < 0:
        raise WrongArgument(f"{name} must not be negative, as {given} is")

    # Without `round`, 1.1 * 1000 would become 1101.
    ms = round(min(ms, UINT64_MAX), 6)
    whole = math.ceil(ms)
    if not least <= whole <= most:
        raise WrongArgument(f"{name} must be from {least} to {most} ms, not {given}")
    return int(whole)


def remaining_ms(name: str, given: object) -> int:
    """Converts a delay that was computed from a point in time to ms.

    A negative one becomes 0. The caller has to bound a long one.
    """
    ms = given / _MS if isinstance(given, timedelta) else _number(name, given, "a number of ms or a timedelta")
    return millis(name, max(ms, 0), most=math.inf)


def format_duration(time: timedelta) -> str:
    """Formats a duration as the command line does, as in `1m 30s`."""
    parts = []
    left_us = time // timedelta(microseconds=1)
    for unit, unit_us in ("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1):
        whole, left_us = divmod(left_us, unit_us)
        if whole:
            parts.append(f"{whole}{unit}")
    return " ".join(parts)


def duration(name: str, given: object) -> timedelta:
    """Returns `given` if it is a timedelta.

    It is for a parameter whose name has no unit, where a number could mean seconds or ms.
    """
    if not isinstance(given, timedelta):
        raise WrongArgument(f"{name} must be a timedelta, as in timedelta(seconds=60), not {given!r}")
    return given


def seconds(name: str, given: object) -> float:
    """Converts seconds or a timedelta to a float. Infinity is accepted, and means no limit."""
    time_s = given.total_seconds() if isinstance(given, timedelta) else given
    if _number(name, time_s, "a number of seconds or a timedelta") < 0:
        raise WrongArgument(f"{name} must not be negative, as {given} is")
    return float(time_s)  # type: ignore[arg-type]
