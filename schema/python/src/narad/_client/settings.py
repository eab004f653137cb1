"""A topic's settings on their way to a node, and the check that it has taken them."""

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


class Rules(NamedTuple):
    """The settings of a topic that concern its workers."""

    has_backoff: bool = False
    max_deliveries: int = 0
    is_paused: bool = False
    has_rate: bool = False

    @classmethod
    def read(cls, settings: Any) -> Rules:
        return cls(settings.retryBackoff != "", settings.maxDeliveries, settings.paused, settings.maxRate != "")


def _field_name(keyword: str, other_keywords: tuple[str, ...]) -> str:
    known = [*schema.TopicSettings.schema.fieldnames, "dedupWindow"]
    if (name := re.sub("_(.)", lambda found: found[1].upper(), keyword)) in known:
        return name
    settings = [re.sub("([A-Z])", r"_\1", field).lower() for field in known]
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


def adopted(topic: Topic, settings: Fields, done: str) -> Topic:
    """A node of an older release drops a field that it does not know without a word. Logs the node's warnings."""
    if settings.get("ordered") and not topic.settings.ordered:
        message = f"the topic is {done}, but it is not ordered: the node's release does not know that setting"
        raise NaradError("unsupported", message, "delete the topic, upgrade all nodes, and create it again")

    if settings.get("dedupWindowMs") and not topic.settings.dedupWindowMs:
        message = f"the topic is {done}, but without its dedup window: the node's release does not know that setting"
        raise NaradError("unsupported", message, "upgrade all nodes, and set it with alter_topic")

    if settings.get("dedupUntilDone") and not topic.settings.dedupUntilDone:
        message = f"the topic is {done}, but without dedup_until_done: the node's release is older than 0.12.0"
        raise NaradError("unsupported", message, "upgrade all nodes, and set it with alter_topic")

    if has_max_rate(settings) and not topic.settings.maxRate:
        message = f"the topic is {done}, but without max_rate: the node's release is older than 0.16.0"
        raise NaradError("unsupported", message, "upgrade all nodes, and set it with alter_topic")

    newest = {"replaceWaiting": "replace_waiting", "fair": "fair", "keyMaxLeases": "key_max_leases"}
    if lost := [name for field, name in newest.items() if settings.get(field) and not getattr(topic.settings, field)]:
        message = f"the topic is {done}, but without {' and '.join(lost)}: the node's release is older than 0.20.0"
        raise NaradError("unsupported", message, "delete the topic, upgrade all nodes, and create it again")

    has_backoff = str(settings.get("retryBackoff", "")).strip() not in ("", "0", "none")
    if (has_backoff and not topic.settings.retryBackoff) or (
        settings.get("quotaBytes") and not topic.settings.quotaBytes
    ):
        message = f"the topic is {done}, but without its retry backoff or quota: the node's release knows neither"
        raise NaradError("unsupported", message, "upgrade all nodes, and set it with alter_topic")

    switches = {"deleteAcked": "delete_acked", "feedOnly": "feed_only", "paused": "paused"}
    if lost := [name for field, name in switches.items() if settings.get(field) and not getattr(topic.settings, field)]:
        message = f"the topic is {done}, but without {' and '.join(lost)}: the node's release is older than 0.7.0"
        raise NaradError("unsupported", message, "upgrade all nodes, and set it with alter_topic")

    for warning in topic.warnings:
        log(logging.WARNING, "topic %s: %s", topic.name, warning)
    return topic
