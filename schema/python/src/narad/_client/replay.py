"""Where a replay stands, where it ends, and which gaps it meets. It makes no calls."""

from __future__ import annotations

from typing import Any, NamedTuple

from .._errors import GapError, counted, warn
from .._numbers import UINT64_MAX, count
from .._records import FLOAT_MS_MIN, Replayed, read_record

LAST_OFFSET = UINT64_MAX
#: How long a node holds a follower's call: below the idle timeouts of load balancers.
_WAIT_MS = 20_000


class Page(NamedTuple):
    """A node's answer."""

    records: list[Replayed]
    next_offset: int
    #: The oldest offset that is kept.
    log_start: int
    log_end: int
    #: Damaged records that were passed over.
    skipped: int
    #: 0 from a node of 0.21.0.
    topic_id: int = 0


def read_page(answer: Any) -> Page:
    """Converts a node's answer."""
    records = [Replayed(stored.offset, read_record(stored.record)) for stored in answer.records]
    return Page(records, answer.next, answer.start, answer.hwm, answer.skipped, answer.topicId)


def _whole_ms(from_time_ms: float) -> int:
    """Returns a time that may come from `time.time() * 1000` as a whole number."""
    if isinstance(from_time_ms, float):
        if 0 < from_time_ms < FLOAT_MS_MIN:
            warn(f"from_time_ms counts milliseconds since 1970, and {from_time_ms} looks like seconds")
        from_time_ms = from_time_ms // 1
    return count("from_time_ms", from_time_ms, most=UINT64_MAX)


class ReplayCursor:
    """The progress of one replay."""

    def __init__(self, topic: str, partition: int, start: int, end: int, from_time_ms: int, follow: bool) -> None:
        self._topic = topic
        self._partition = count("partition", partition)
        self._position = count("start", start, most=LAST_OFFSET)
        self._end = count("end", end, most=LAST_OFFSET)
        self._from_time_ms = _whole_ms(from_time_ms)
        self._follows = follow
        self._has_begun = False
        self._skipped = 0
        self._topic_id = 0

    @property
    def wait_ms(self) -> int:
        """How long the node may hold the next call, if it has nothing to read."""
        return _WAIT_MS if self._follows and self._has_begun else 0

    def send(self, node: Any) -> Any:
        """Asks for the next page."""
        # The time finds the first record. Later ones may be older again, and `accept` leaves them out.
        from_time_ms = 0 if self._has_begun else self._from_time_ms
        place = (self._topic, self._partition, self._position, self._end)
        return node.replay(*place, fromTimeMs=from_time_ms, waitMs=self.wait_ms)

    def is_idle(self, page: Page) -> bool:
        """Returns whether a follower's call has brought nothing."""
        return self.wait_ms > 0 and page.next_offset <= self._position

    def accept(self, page: Page) -> list[Replayed]:
        """Returns the records that the reader gets, or raises if the page does not continue the one before."""
        self._topic_id = self._topic_id or page.topic_id
        if page.topic_id not in (0, self._topic_id):
            raise self._gap("refused", "topic_replaced", "the topic was deleted and created again", page.log_start)

        asked = self._position
        means_oldest = asked == 0 and not self._has_begun
        if asked < page.log_start and not means_oldest:
            what = f"offsets {asked} to {min(page.log_start, self._end) - 1} are no longer kept"
            raise self._gap("refused", "records_deleted", what, page.log_start)

        # A follower would miss the records that fill the log up to its position. Another replay must
        # find the log as long as it was.
        needed_end = asked if self._follows else self._end if self._has_begun else 0
        if page.log_end < needed_end:
            what = f"the log ends at {page.log_end}, before offset {needed_end}"
            raise self._gap("refused", "beyond_end", what, min(asked, page.log_end))

        if not self._follows:
            self._end = min(self._end, page.log_end)
        self._has_begun = True
        self._position = max(asked, page.next_offset)
        self._skipped = page.skipped

        if self._from_time_ms == 0:
            return page.records
        return [one for one in page.records if one.record.time_ms >= self._from_time_ms]

    def has_more(self) -> bool:
        """Returns whether another page is due. Raises if the last had damage, now that its records are read."""
        if self._skipped:
            records = counted(self._skipped, "record", "records")
            what = f"{records} before offset {self._position} could not be read"
            raise self._gap("corrupt", "records_damaged", what, self._position)
        return self._position < self._end

    def _gap(self, code: str, detail: str, what: str, next_offset: int) -> GapError:
        message = f"{self._topic}/{self._partition}: {what}"
        error = GapError(code, message, f"go on at offset {next_offset}", detail=detail)
        error.next_offset = next_offset
        return error
