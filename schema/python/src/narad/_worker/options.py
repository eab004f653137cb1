"""The arguments of a worker, which both clients check in the same way."""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from .._client.batching import CALL_MAX_ITEMS
from .._numbers import Millis, WrongArgument, count, millis
from .time_limit import TimeLimit
from .topics import TopicPicker, Topics
from .window import AHEAD_MAX

#: A worker with shorter leases prefetches nothing, since they could run out while they wait.
_AHEAD_VISIBILITY_MIN_MS = 1_000


class Options(NamedTuple):
    """The checked arguments of `work`."""

    topic_picker: TopicPicker
    concurrency: int
    ahead: int
    visibility_ms: int
    retry_delay_ms: int | None
    time_limit: TimeLimit | None
    stop_lost_jobs: bool

    @classmethod
    def checked(
        cls,
        topic: Topics,
        concurrency: int,
        ahead: int,
        visibility_ms: Millis,
        retry_delay_ms: Millis | None,
        time_limit: timedelta | None,
        stop_lost_jobs: bool,
    ) -> Options:
        """Checks a user's arguments, and converts them."""
        if not isinstance(stop_lost_jobs, bool):
            raise WrongArgument(f"stop_lost_jobs must be True or False, not {stop_lost_jobs!r}")

        limit = None if time_limit is None else TimeLimit(time_limit)
        retry_ms = None if retry_delay_ms is None else millis("retry_delay_ms", retry_delay_ms)
        concurrency = count("concurrency", concurrency, least=1, most=CALL_MAX_ITEMS)
        visibility_ms = millis("visibility_ms", visibility_ms, least=1)

        ahead = count("ahead", ahead, most=AHEAD_MAX)
        if visibility_ms < _AHEAD_VISIBILITY_MIN_MS:
            ahead = 0  # such short leases could run out while prefetched records wait
        return cls(TopicPicker(topic), concurrency, ahead, visibility_ms, retry_ms, limit, stop_lost_jobs)
