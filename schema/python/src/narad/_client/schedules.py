"""The calls about schedules."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from .._errors import NaradError
from .._numbers import UINT64_MAX, duration, millis
from .._records import Record, record_fields
from .._views import Schedule, view
from .base import BaseClient


class ScheduleCalls(BaseClient):
    """The methods of both clients that manage a topic's schedules."""

    async def set_schedule(
        self,
        topic: str,
        name: str,
        job: Record,
        *,
        cron: str = "",
        zone: str = "",
        every: timedelta | None = None,
        max_late: timedelta | None = None,
    ) -> Schedule:
        """Creates or replaces a schedule, which stores `job` at the times of `cron` in `zone`, or else `every` so long.

        `cron` has five fields, as in "30 2 * * *", and the default `zone` is UTC. A run that would be later than
        `max_late` is skipped. A program can call this at every start: a pause stays, and so does the next run.
        """
        fields = record_fields(job)
        every_ms = _optional_ms("every", every)
        max_late_ms = _optional_ms("max_late", max_late)
        for parameter, text in ("name", name), ("cron", cron), ("zone", zone):
            if not isinstance(text, str):
                raise TypeError(f"{parameter} must be a str, not {type(text).__name__}")

        return await self._call(
            lambda node: node.setSchedule(topic, name, fields, cron, zone, every_ms, max_late_ms), _read_schedule_answer
        )

    async def delete_schedule(self, topic: str, name: str) -> Schedule | None:
        """Returns the schedule as it was, or None if there is none. Its jobs stay."""
        try:
            return await self._call(lambda node: node.deleteSchedule(topic, name), _read_schedule_answer)
        except NaradError as error:
            if error.detail != "unknown_schedule":
                raise
            return None

    async def pause_schedule(self, topic: str, name: str, paused: bool = True) -> Schedule:
        """With `paused=False` it resumes the schedule, which catches nothing up."""
        return await self._call(lambda node: node.pauseSchedule(topic, name, paused), _read_schedule_answer)

    async def list_schedules(self, topic: str) -> list[Schedule]:
        """The topic's schedules with their next and last runs, by name."""
        return await self._call(
            lambda node: node.listSchedules(topic), lambda answer: list(map(_read_schedule, answer.schedules))
        )


def _optional_ms(name: str, given: timedelta | None) -> int:
    """Converts an optional time to ms, with 0 for None.

    A node takes 0 to mean that none was given, so a time of 0 is refused here.
    """
    if given is None:
        return 0
    return millis(name, duration(name, given), least=1, most=UINT64_MAX)


def _read_schedule(struct: Any) -> Schedule:
    """Converts the schema's `Schedule`. Its `job` is None if the node has left that out."""
    schedule = view(Schedule, struct)
    if not struct._has("job"):
        schedule.job = None
    return schedule


def _read_schedule_answer(answer: Any) -> Schedule:
    """Returns the schedule that an answer describes."""
    return _read_schedule(answer.schedule)
