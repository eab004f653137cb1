"""The topics of a worker, and the order in which it asks them."""

from __future__ import annotations

import logging
import random
import re
from collections.abc import Mapping, Sequence
from typing import Union

from .._numbers import UINT64_MAX, WrongArgument, count
from .._process.green import log

#: A name, names in strict order, or names with weights. Text as in "urgent=3,normal=1" is read as `narad work` does.
Topics = Union[str, Sequence[str], Mapping[str, int]]

#: A job of the last topic costs a call for each of the others.
_TOPICS_MAX = 64
#: Beyond it, a strict order does the same.
_WEIGHT_MAX = 1_000_000


def _entry(text: str) -> tuple[str, object]:
    name, has_weight, weight = (part.strip() for part in text.partition("="))
    return name, int(weight) if re.fullmatch(r"\+?\d+", weight) else weight if has_weight else 1


class TopicPicker:
    """Shares jobs among topics by stride scheduling.

    Each job advances its topic's virtual time by the inverse of the weight, and the earliest topic is asked first.
    """

    def __init__(self, topics: Topics) -> None:
        if isinstance(topics, str):
            topics = topics.split(",")
        if not isinstance(topics, (Sequence, Mapping)) or not all(isinstance(entry, str) for entry in topics):
            raise WrongArgument('topic must be a name, a list as in ["urgent", "normal"], or a dict of weights')
        if not 1 <= len(topics) <= _TOPICS_MAX:
            raise WrongArgument(f"a worker takes 1 to {_TOPICS_MAX} topics")

        self._has_weights = isinstance(topics, Mapping) or any("=" in entry for entry in topics)
        self._weights: dict[str, int] = {}
        for name, weight in topics.items() if isinstance(topics, Mapping) else map(_entry, topics):
            if not name:
                raise WrongArgument("a topic's name is empty")
            if name in self._weights:
                raise WrongArgument(f"the topic {name!r} is named twice")
            self._weights[name] = count(f"the weight of {name!r}", weight, 1, _WEIGHT_MAX)
        self.names = list(self._weights)

        if self._has_weights and not isinstance(topics, Mapping):
            for name in (entry.strip() for entry in topics if "=" not in entry):
                message = "%s has no weight, so it gets 1; write %s=1, or leave all weights out for a strict order"
                log(logging.WARNING, message, name, name)

        # A worker begins at a random place of the rotation, so that workers of a few jobs keep the shares too.
        # The system's generator ignores a program's `random.seed`.
        draw = random.SystemRandom()
        self._times = {name: draw.randrange(UINT64_MAX // weight) for name, weight in self._weights.items()}
        self._times[draw.choices(self.names, list(self._weights.values()))[0]] = 0

    def plan(self, free_slots: int) -> list[tuple[str, int]]:
        """Each topic, with the records to ask it for if the topics before it are empty."""
        if not self._has_weights:
            return [(name, free_slots) for name in self.names]
        plan = []
        total = sum(self._weights.values())
        for name in sorted(self.names, key=self._times.__getitem__):
            plan.append((name, -(-free_slots * self._weights[name] // total)))
            total -= self._weights[name]
        return plan

    def share_of(self, topic: str, window: int) -> int:
        """The part of a window that one topic may fill, so that weights hold within a window's time."""
        return window * self._weights[topic] // max(self._weights.values())

    def charge(self, topic: str, records: int) -> None:
        """Counts the records that a topic has delivered. Topics that were empty save up no turns."""
        now = self._times[topic]
        self._times = {name: max(time, now) for name, time in self._times.items()}
        self._times[topic] += records * (UINT64_MAX // self._weights[topic])
