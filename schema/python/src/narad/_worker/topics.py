"""The topics of a worker, and the order in which it asks them."""

from __future__ import annotations

import logging
import random
import re
from collections.abc import Mapping, Sequence
from typing import Union

from .._numbers import UINT64_MAX, WrongArgument, count
from .._process.green import log

#: A name, names in strict order, or names with weights. Text such as "urgent=3,normal=1" is read as
#: `narad work` reads it.
Topics = Union[str, Sequence[str], Mapping[str, int]]

#: The most topics of a worker. A job of the last topic costs a call for each of the others.
_TOPICS_MAX = 64
#: The largest weight. Beyond it, a strict order has the same effect.
_WEIGHT_MAX = 1_000_000


def _parse_entry(text: str) -> tuple[str, object]:
    """Splits "name" or "name=weight" into both parts. The default weight is 1.

    A weight that is negative or no whole number is returned as text, for the caller to refuse.
    """
    name, separator, weight = text.partition("=")
    name = name.strip()
    weight = weight.strip()

    if not separator:
        return name, 1
    if re.fullmatch(r"\+?\d+", weight):
        return name, int(weight)
    return name, weight


def _read_weights(topics: Sequence[str] | Mapping[str, int]) -> dict[str, int]:
    """Returns the weight of each topic, in the given order. Raises if a name or weight is wrong."""
    entries = topics.items() if isinstance(topics, Mapping) else map(_parse_entry, topics)

    weights: dict[str, int] = {}
    for name, weight in entries:
        if not name:
            raise WrongArgument("a topic's name is empty")
        if name in weights:
            raise WrongArgument(f"the topic {name!r} is named twice")
        weights[name] = count(f"the weight of {name!r}", weight, least=1, most=_WEIGHT_MAX)
    return weights


def _warn_of_missing_weights(entries: Sequence[str]) -> None:
    """Warns of each entry without a weight, in a list where others have one."""
    message = "%s has no weight, so it gets 1; write %s=1, or leave all weights out for a strict order"
    for entry in entries:
        if "=" not in entry:
            name = entry.strip()
            log(logging.WARNING, message, name, name)


class TopicPicker:
    """Decides in which order a worker polls its topics: strictly, or by their weights.

    Weights are met by stride scheduling. Each job advances its topic's virtual time by the inverse
    of the weight, and the topic with the earliest time is polled first.
    """

    def __init__(self, topics: Topics) -> None:
        if isinstance(topics, str):
            topics = topics.split(",")
        if not isinstance(topics, (Sequence, Mapping)) or not all(isinstance(entry, str) for entry in topics):
            raise WrongArgument('topic must be a name, a list as in ["urgent", "normal"], or a dict of weights')
        if not 1 <= len(topics) <= _TOPICS_MAX:
            raise WrongArgument(f"a worker takes 1 to {_TOPICS_MAX} topics")

        self._has_weights = isinstance(topics, Mapping) or any("=" in entry for entry in topics)
        self._weights = _read_weights(topics)
        self.names = list(self._weights)
        if self._has_weights and not isinstance(topics, Mapping):
            _warn_of_missing_weights(topics)

        # A worker begins at a random point of the rotation, so that the shares also hold for
        # workers that run only a few jobs. The system's generator ignores a program's
        # `random.seed`.
        rng = random.SystemRandom()
        self._virtual_times = {name: rng.randrange(UINT64_MAX // weight) for name, weight in self._weights.items()}
        first_topic = rng.choices(self.names, list(self._weights.values()))[0]
        self._virtual_times[first_topic] = 0

    def plan(self, free_slots: int) -> list[tuple[str, int]]:
        """Returns the topics in the order to poll them, each with the records to ask for.

        Each number assumes that the topics before it were empty.
        """
        if not self._has_weights:
            return [(name, free_slots) for name in self.names]

        plan = []
        remaining_weight = sum(self._weights.values())
        for name in sorted(self.names, key=self._virtual_times.__getitem__):
            weight = self._weights[name]
            records = (free_slots * weight + remaining_weight - 1) // remaining_weight  # rounded up
            plan.append((name, records))
            remaining_weight -= weight
        return plan

    def share_of(self, topic: str, window: int) -> int:
        """Returns how much of the prefetch window one topic may fill.

        The limit makes the weights hold even within the time of one window.
        """
        return window * self._weights[topic] // max(self._weights.values())

    def charge(self, topic: str, records: int) -> None:
        """Advances a topic's virtual time for the records that it has delivered.

        Topics that lag behind because they were empty are moved up, so that they save up no turns.
        """
        topic_time = self._virtual_times[topic]
        self._virtual_times = {name: max(time, topic_time) for name, time in self._virtual_times.items()}

        stride = UINT64_MAX // self._weights[topic]
        self._virtual_times[topic] += records * stride
