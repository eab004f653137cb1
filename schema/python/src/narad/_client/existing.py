"""Compares the topic that `exist_ok` has found with the one that the call asks for."""

from __future__ import annotations

import logging
import re

from .._errors import NaradError
from .._process.green import log
from .._records import Fields
from .._views import Topic
from .settings import has_max_rate, keyword_of

_FIXED_AT_CREATION = ("ordered", "replaceWaiting")
#: For these, 0 selects a default that only the node knows.
_DEFAULT_AT_NODE = ("visibilityMs", "maxRecordBytes", "maxLeases", "maxAckedAhead", "dedupWindowMs")
#: By how a unit's name begins. "ms" and "millis" come before the "m" of the minutes.
_UNIT_MS = {"ms": 1, "mil": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def _span_ms(text: str) -> float:
    """Returns the length of a time such as `1h30m`."""
    total_ms = 0.0
    for number, unit in re.findall(rf"(\d+(?:\.\d+)?)\s*({'|'.join(_UNIT_MS)})", text):
        total_ms += float(number) * _UNIT_MS[unit]
    return total_ms


def _is_in_use(name: str, value: object) -> bool:
    """Returns whether this value turns its setting on."""
    if name == "maxRate":
        return has_max_rate({name: value})
    if name == "retryBackoff":
        return str(value).strip() not in ("", "0", "none")
    return bool(value)


def _meaning(name: str, value: object) -> object:
    """Returns a value that is equal for all spellings of a setting, since a node shows its own."""
    if not _is_in_use(name, value):
        return None

    if name == "retryBackoff":
        waits = str(value).split("..")
        return _span_ms(waits[0]), _span_ms(waits[-1])

    if name == "maxRate":
        deliveries, _, unit = str(value).lower().partition("/")
        return deliveries.strip(), unit.strip()[:1]
    return value


def check_existing(topic: Topic, wanted: Fields) -> None:
    """Raises `topicExists` if the topic differs in what only a creation can set, and logs other differences.

    `wanted` has the settings that the call names, and perhaps `partitions` and a child's `delayMs`.
    """
    found = {**vars(topic.settings), "partitions": len(topic.partitions), "delayMs": topic.delayMs}
    named = {name: value for name, value in wanted.items() if value or name not in _DEFAULT_AT_NODE}
    differing = [name for name, value in named.items() if _meaning(name, value) != _meaning(name, found[name])]

    fixed = ", ".join(keyword_of(name) for name in differing if name in _FIXED_AT_CREATION)
    if fixed:
        message = f"topic {topic.name} exists, and differs in what only a creation can set: {fixed}"
        raise NaradError("topicExists", message, "use another name, or delete the topic once its jobs are done")

    if differing:
        names = ", ".join(map(keyword_of, differing))
        log(logging.WARNING, "topic %s exists, and differs from what was asked for in: %s", topic.name, names)
