"""A topic's settings on their way to a node, and the check that it knows them."""

from __future__ import annotations

import difflib
import logging
import re
from datetime import timedelta
from typing import Any, NamedTuple, Union

from .._errors import NaradError
from .._extras import span_ms
from .._numbers import UINT64_MAX, WrongArgument, count, millis
from .._process.green import log
from .._records import Fields, schema
from .._views import Topic

Setting = Union[float, str, timedelta]

#: The first release that knows each setting. Every release knows the others.
_KNOWN_SINCE: dict[str, tuple[int, ...]] = {
    "retryBackoff": (0, 5, 0),
    "quotaBytes": (0, 5, 0),
    "ordered": (0, 6, 0),
    "dedupWindowMs": (0, 6, 0),
    "deleteAcked": (0, 7, 0),
    "feedOnly": (0, 7, 0),
    "paused": (0, 7, 0),
    "dedupUntilDone": (0, 12, 0),
    "maxRate": (0, 16, 0),
    "replaceWaiting": (0, 20, 0),
    "fair": (0, 20, 0),
    "keyMaxLeases": (0, 20, 0),
}


class WorkerSettings(NamedTuple):
    """The settings of a topic that concern its workers."""

    has_backoff: bool = False
    max_deliveries: int = 0
    is_paused: bool = False
    has_rate: bool = False

    @classmethod
    def read(cls, settings: Any) -> WorkerSettings:
        return cls(settings.retryBackoff != "", settings.maxDeliveries, settings.paused, settings.maxRate != "")


def _keyword(field: str) -> str:
    return re.sub("([A-Z])", r"_\1", field).lower()


def _field_name(keyword: str, other_keywords: tuple[str, ...]) -> str:
    known = [*schema.TopicSettings.schema.fieldnames, "dedupWindow"]
    if (name := re.sub("_(.)", lambda found: found[1].upper(), keyword)) in known:
        return name
    settings = [_keyword(field) for field in known]
    nearest = difflib.get_close_matches(keyword.lower(), [*settings, *other_keywords], n=1)
    hint = f"did you mean {nearest[0]}?" if nearest else f"the settings are {', '.join(settings)}"
    raise TypeError(f"unknown keyword argument {keyword!r}; {hint}")


def setting_fields(settings: dict[str, Setting], other_keywords: tuple[str, ...] = ()) -> Fields:
    """`other_keywords` are those of the calling method, which a misspelt name may also have meant."""
    fields = {_field_name(name, other_keywords): value for name, value in settings.items()}
    if fields.get("replaceWaiting") and not fields.get("ordered", True):
        raise WrongArgument("a topic with replace_waiting is always ordered; leave ordered out")
    if "dedupWindow" in fields:
        fields["dedupWindowMs"] = span_ms("dedup_window", fields.pop("dedupWindow"), fields.get("dedupWindowMs"))
    for name, value in fields.items():
        if name.endswith("Ms"):
            fields[name] = millis(name, value, most=UINT64_MAX)
        elif name == "maxRate":
            if not isinstance(value, str):
                raise WrongArgument(
                    f'max_rate must be text with a unit, as in "100/s", "5/min" or "off", not {value!r}'
                )
        elif name.endswith("Bytes") or name.startswith("max") or name == "keyMaxLeases":
            fields[name] = count(name, value, most=UINT64_MAX)
        elif name == "retryBackoff" and isinstance(value, timedelta):
            fields[name] = f"{millis(name, value)}ms"
    return fields


def has_max_rate(settings: Fields) -> bool:
    return str(settings.get("maxRate", "")).strip().lower() not in ("", "off")


def _is_in_use(name: str, value: object) -> bool:
    """Whether a setting differs from what a node does that does not know it."""
    if name == "maxRate":
        return has_max_rate({name: value})
    if name == "retryBackoff":
        return str(value).strip() not in ("", "0", "none")
    return bool(value)


def check_node_knows(version: str, settings: Fields) -> None:
    """Raises `unsupported` before a node of this version would drop a setting without a word.

    A topic that was created without it could not be deleted afterwards, since it may hold jobs by then.
    """
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:3])
    for name, value in settings.items():
        since = _KNOWN_SINCE.get(name, ())
        if release < since and _is_in_use(name, value):
            needed = ".".join(map(str, since))
            message = f"{_keyword(name)} needs release {needed}, and the node that was asked is older"
            raise NaradError("unsupported", message, "nothing was changed; upgrade all nodes first")


def must_grow_first(topic: Topic, settings: Fields, partitions: int) -> bool:
    """Adding partitions cannot be undone, so it comes last, unless it would be refused then or already now."""
    current = topic.settings
    is_bound_now = current.ordered or current.dedupUntilDone or current.keyMaxLeases
    is_bound_then = settings.get("dedupUntilDone") or settings.get("keyMaxLeases")
    return bool(is_bound_now or is_bound_then) or partitions < len(topic.partitions)


def log_warnings(topic: Topic) -> None:
    for warning in topic.warnings:
        log(logging.WARNING, "topic %s: %s", topic.name, warning)
