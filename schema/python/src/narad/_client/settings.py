"""Converts a topic's settings for a node, and tells which changes of them could lose jobs."""

from __future__ import annotations

import difflib
import logging
import re
from datetime import timedelta
from typing import Any, NamedTuple, Union

from .._extras import span_ms
from .._numbers import UINT64_MAX, WrongArgument, count, millis
from .._process.green import log
from .._records import Fields, schema
from .._views import Topic, TopicSettings

Setting = Union[float, str, timedelta]


class WorkerSettings(NamedTuple):
    """The settings of a topic that concern its workers."""

    has_backoff: bool = False
    max_deliveries: int = 0
    is_paused: bool = False
    has_rate: bool = False

    @classmethod
    def read(cls, settings: Any) -> WorkerSettings:
        """Picks these settings from the schema's `TopicSettings`."""
        return cls(
            has_backoff=settings.retryBackoff != "",
            max_deliveries=settings.maxDeliveries,
            is_paused=settings.paused,
            has_rate=settings.maxRate != "",
        )


def keyword_of(field: str) -> str:
    """Returns the Python keyword for a field of the schema: `retention_ms` for `retentionMs`."""
    return re.sub("([A-Z])", r"_\1", field).lower()


def _field_name(keyword: str, other_keywords: tuple[str, ...]) -> str:
    """Returns the schema's field for a keyword, or `dedupWindow`, which the caller converts to ms.

    Raises `TypeError` for any other keyword. Its suggestion may also be one of `other_keywords`,
    the calling method's own.
    """
    known_fields = [*schema.TopicSettings.schema.fieldnames, "dedupWindow"]
    name = re.sub("_(.)", lambda found: found[1].upper(), keyword)
    if name in known_fields:
        return name

    settings = [keyword_of(field) for field in known_fields]
    nearest = difflib.get_close_matches(keyword.lower(), [*settings, *other_keywords], n=1)
    if nearest:
        hint = f"did you mean {nearest[0]}?"
    else:
        hint = f"the settings are {', '.join(settings)}"
    raise TypeError(f"unknown keyword argument {keyword!r}; {hint}")


def setting_fields(settings: dict[str, Setting], other_keywords: tuple[str, ...] = ()) -> Fields:
    """Checks a caller's keyword arguments, and converts them to fields of `TopicSettings`.

    `other_keywords` are those of the calling method, which a misspelt name may also have meant.
    """
    fields = {_field_name(name, other_keywords): value for name, value in settings.items()}
    if fields.get("replaceWaiting") and not fields.get("ordered", True):
        raise WrongArgument("a topic with replace_waiting is always ordered; leave ordered out")

    if "dedupWindow" in fields:
        window = fields.pop("dedupWindow")
        fields["dedupWindowMs"] = span_ms("dedup_window", window, fields.get("dedupWindowMs"))

    return {name: _field_value(name, value) for name, value in fields.items()}


def _field_value(name: str, value: Setting) -> Setting:
    """Returns a setting's value in the form that the schema takes. `name` is the schema's field.

    It checks times, counts and the type of the rate. Any other value is returned unchecked.
    """
    if name.endswith("Ms"):
        return millis(name, value, most=UINT64_MAX)

    if name == "maxRate":
        if not isinstance(value, str):
            raise WrongArgument(f'max_rate must be text with a unit, as in "100/s", "5/min" or "off", not {value!r}')
        return value

    if name.endswith("Bytes") or name.startswith("max") or name == "keyMaxLeases":
        return count(name, value, most=UINT64_MAX)

    if name == "retryBackoff" and isinstance(value, timedelta):
        return f"{millis(name, value)}ms"
    return value


def has_max_rate(settings: Fields) -> bool:
    """Returns whether these settings limit the rate of deliveries."""
    return str(settings.get("maxRate", "")).strip().lower() not in ("", "off")


def could_lose_jobs(settings: Fields, current: TopicSettings | None = None) -> bool:
    """Returns whether the settings lower a retention, or turn `feed_only` on.

    Without the topic's `current` settings, it returns whether they could do so in any topic.
    """
    for name in "retentionMs", "retentionBytes":
        limit = settings.get(name, 0)  # 0 is no limit
        current_limit = getattr(current, name) if current else 0
        if limit and (not current_limit or limit < current_limit):
            return True

    is_feed_only = current is not None and current.feedOnly
    return bool(settings.get("feedOnly")) and not is_feed_only


def may_have_unfinished_jobs(topic: Topic) -> bool:
    """Returns whether a job may be unacked, in an ingress WAL, or still missing in a child."""
    if topic.undispatched or any(child.lagRecords or child.notDueRecords for child in topic.children):
        return True
    return any(not partition.known or partition.frontier < partition.hwm for partition in topic.partitions)


def log_warnings(topic: Topic) -> None:
    """Logs what the node has said against the topic's settings."""
    for warning in topic.warnings:
        log(logging.WARNING, "topic %s: %s", topic.name, warning)
