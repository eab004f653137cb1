"""How long a failed job waits: in the worker, in case a stop is coming, and then for its retry."""

from __future__ import annotations

from .._numbers import LEASE_MAX_MS
from .._records import Delivery
from .handlers import is_from_killed_child

#: The first retry delay of a failed record, if neither the caller nor the topic names one.
_RETRY_DELAY_MS = 1_000
#: How often that delay doubles, which takes it to about four minutes.
_DOUBLINGS_MAX = 8
#: The shortest delay that a nack can name, since 0 asks for the topic's backoff.
AT_ONCE_MS = 1
#: How long a failure waits for a stop that may have caused it. A service manager's signal can reach
#: a handler's child process before it reaches the worker. The wait is taken off the retry delay.
_STOP_WAIT_MS = 500
#: The wait if the topic's backoff follows. It is shorter, since it cannot be taken off that.
_STOP_WAIT_BACKOFF_MS = 100
#: The wait if the failure would make a dead letter.
STOP_WAIT_LAST_MS = 1_000
#: The wait if a child process has died of a stop signal.
STOP_WAIT_SIGNAL_MS = 2_000


def backoff_delay_ms(first_ms: int | None, delivery: Delivery) -> int:
    """Returns the retry delay for this delivery: `first_ms`, doubled for each earlier delivery.

    The doublings and the result are bounded. `first_ms` is None if the program has named no delay.
    """
    if first_ms is None:
        first_ms = _RETRY_DELAY_MS

    earlier_deliveries = max(delivery.deliveries - 1, 0)
    doublings = min(earlier_deliveries, _DOUBLINGS_MAX)
    return min(first_ms << doublings, LEASE_MAX_MS)


def stop_wait_ms(error: BaseException, delay_ms: int, *, is_last: bool, uses_topic_backoff: bool) -> int:
    """Returns how long a failure waits to see whether a stop of the worker has caused it.

    `is_last` says that the failure would make a dead letter. The caller takes the wait off the
    retry delay, `delay_ms`. It cannot take it off a topic's backoff, so that wait is short.
    """
    if is_from_killed_child(error):
        return STOP_WAIT_SIGNAL_MS
    if is_last:
        return STOP_WAIT_LAST_MS
    if uses_topic_backoff:
        return _STOP_WAIT_BACKOFF_MS
    return min(delay_ms, _STOP_WAIT_MS)
