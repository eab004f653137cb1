"""Listed jobs and keys, completed to what the command line shows of them."""

from __future__ import annotations

from typing import Any, Literal

from .._views import FoundJobs, Job, Jobs, Keys, view

JobState = Literal["ready", "in_flight", "delayed", "waiting", "inFlight"]

#: The manual's word for each of the schema's.
_WORDS = {"waiting": "ready", "inFlight": "in_flight", "delayed": "delayed"}


def schema_state(state: str) -> str:
    """It takes the schema's words too, which earlier releases asked for."""
    for enumerant, word in _WORDS.items():
        if state in (enumerant, word):
            return enumerant
    raise ValueError(f"state must be one of {tuple(_WORDS.values())}, not {state!r}")


def read_jobs(state: str, answer: Any) -> Jobs:
    """`state` is the one that was asked for, since nodes before 0.17.0 name none."""
    page = view(Jobs, answer)
    for job in page.jobs:
        _complete(job, state)
    return page


def read_found_jobs(answer: Any) -> FoundJobs:
    page = view(FoundJobs, answer)
    for job in page.jobs:
        _complete(job, job.state)
    return page


def read_keys(answer: Any) -> Keys:
    listed = view(Keys, answer)
    for row, struct in zip(listed.keys, answer.keys):
        if not struct._has("key"):  # a null pointer reads as the empty key
            row.key = None
    return listed


def _complete(job: Job, state: str) -> None:
    job.state = _WORDS.get(state, state)

    # Nodes before 0.17.0 leave a dead letter's failure in its headers. A failure since then comes first.
    if not (job.reason or job.reasonLost or job.detail):
        job.reason = job.record.headers.get("narad.reason", b"").decode(errors="replace")
        job.detail = job.record.headers.get("narad.detail", b"").decode(errors="replace")
