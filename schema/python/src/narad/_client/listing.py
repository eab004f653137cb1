"""Reads lists of jobs and keys, and completes them to what the command line shows."""

from __future__ import annotations

from typing import Any, Literal

from .._views import FoundJobs, Job, Jobs, Keys, view

JobState = Literal["ready", "in_flight", "delayed"]

#: The manual's name for each job state of the schema.
_STATE_NAMES = {"waiting": "ready", "inFlight": "in_flight", "delayed": "delayed"}


def schema_state(state: str) -> str:
    """Returns the schema's name for a job state."""
    for enumerant, word in _STATE_NAMES.items():
        if state == word:
            return enumerant
    raise ValueError(f"state must be one of {tuple(_STATE_NAMES.values())}, not {state!r}")


def read_jobs(answer: Any) -> Jobs:
    """Converts a page of jobs."""
    page = view(Jobs, answer)
    for job in page.jobs:
        _rename_state(job)
    return page


def read_found_jobs(answer: Any) -> FoundJobs:
    """Converts a page of search results."""
    page = view(FoundJobs, answer)
    for job in page.jobs:
        _rename_state(job)
    return page


def read_keys(answer: Any) -> Keys:
    """Converts a list of keys. The row for records without a key gets None as its key."""
    listed = view(Keys, answer)
    for row, struct in zip(listed.keys, answer.keys):
        if not struct._has("key"):  # a null pointer reads as the empty key
            row.key = None
    return listed


def _rename_state(job: Job) -> None:
    """Gives a job's state the manual's name."""
    job.state = _STATE_NAMES.get(job.state, job.state)
