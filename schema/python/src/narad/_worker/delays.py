"""How long a failed job waits: in the worker, and then for its retry."""

from __future__ import annotations

from .._numbers import LEASE_MAX_MS
from .._records import Delivery
from .handlers import is_from_killed_child

#: The first delay of a failed record, where neither the caller nor the topic names one.
_RETRY_DELAY_MS = 1_000
#: That delay grows to about four minutes.
_DOUBLINGS_MAX = 8
#: The shortest delay that a nack can name, since 0 asks for the topic's backoff.
AT_ONCE_MS = 1
#: How long a failure waits for a stop that may have caused it, since a service manager's signal can reach a handler's
#: child first. That is taken off its delay. The wait is shorter before the topic's backoff, which it prolongs, and
#: longer where a dead letter would follow, or a child has died of such a signal.
_DOUBT_MS = 500
_DOUBT_BACKOFF_MS = 100
STOP_WAIT_LAST_MS = 1_000
STOP_WAIT_SIGNAL_MS = 2_000


def backoff_delay_ms(first_ms: int | None, delivery: Delivery) -> int:
    doublings = min(max(delivery.deliveries - 1, 0), _DOUBLINGS_MAX)
    return min((_RETRY_DELAY_MS if first_ms is None else first_ms) << doublings, LEASE_MAX_MS)


def stop_wait_ms(error: BaseException, delay_ms: int, *, is_last: bool, by_topic: bool) -> int:
    if is_from_killed_child(error):
        return STOP_WAIT_SIGNAL_MS
    return STOP_WAIT_LAST_MS if is_last else _DOUBT_BACKOFF_MS if by_topic else min(delay_ms, _DOUBT_MS)
