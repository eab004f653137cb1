"""Reads lists of jobs and keys, and completes them to what the command line shows."""

from __future__ import annotations

from typing import Any, Literal

from .._views import FoundJobs, Job, Jobs, Keys, view

JobState = Literal["ready", "in_flight", "delayed", "waiting", "inFlight"]

#: The manual's name for each job state of the schema.
_STATE_NAMES = {"waiting": "ready", "inFlight": "in_flight", "delayed": "delayed"}


def schema_state(state: str) -> str:
    """Returns the schema's name for a job state.

    It also accepts the schema's own names, which earlier releases of this package required.
    """
    for enumerant, word in _STATE_NAMES.items():
        if state in (enumerant, word):
            return enumerant
    raise ValueError(f"state must be one of {tuple(_STATE_NAMES.values())}, not {state!r}")


def read_jobs(state: str, answer: Any) -> Jobs:
    """Converts a page of jobs.

    `state` is the one that was asked for, since nodes before 0.17.0 name none.
    """
    page = view(Jobs, answer)
    for job in page.jobs:
        _complete(job, state)
    return page


def read_found_jobs(answer: Any) -> FoundJobs:
    """Converts a page of search results."""
    page = view(FoundJobs, answer)
    for job in page.jobs:
        _complete(job, job.state)
    return page


def read_keys(answer: Any) -> Keys:
    """Converts a list of keys. The row for records without a key gets None as its key."""
    listed = view(Keys, answer)
    for row, struct in zip(listed.keys, answer.keys):
        if not struct._has("key"):  # a null pointer reads as the empty key
            row.key = None
    return listed


def _complete(job: Job, state: str) -> None:
    """Sets a job's state by the manual's name, and fills in why a dead letter has failed."""
    job.state = _STATE_NAMES.get(state, state)

    # Nodes before 0.17.0 leave a dead letter's failure in its headers. If the job has failed again
    # since then, that later failure stands, even if its owner had no room for it (`reasonLost`).
    if not (job.reason or job.reasonLost or job.detail):
        job.reason = job.record.headers.get("narad.reason", b"").decode(errors="replace")
        job.detail = job.record.headers.get("narad.detail", b"").decode(errors="replace")
