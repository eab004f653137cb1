"""Copies of the structs that describe topics and the cluster. client.capnp explains their fields."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, TypeVar

from ._errors import raise_if_foreign
from ._records import Record, read_record


class View(SimpleNamespace):
    """Has every field of its struct under the schema's name. The usual ones are annotated."""


V = TypeVar("V", bound=View)


class NodeInfo(View):
    id: str
    version: str
    maxRecordBytes: int
    maxBatchBytes: int
    maxBatchRecords: int


class TopicSettings(View):
    visibilityMs: int
    retentionMs: int
    retentionBytes: int
    maxRecordBytes: int
    maxDeliveries: int
    deadLetter: str
    retryBackoff: str
    quotaBytes: int
    dedupWindowMs: int
    ordered: bool
    deleteAcked: bool
    feedOnly: bool
    dedupUntilDone: bool
    paused: bool
    maxRate: str
    replaceWaiting: bool
    fair: bool
    keyMaxLeases: int


class Backlog(View):
    inFlight: int
    delayed: int
    scheduled: int
    oldestLeaseMs: int
    oldestReadyMs: int
    duplicates: int
    behindKey: int
    blockedBy: str
    pinnedBytes: int


class Expiring(View):
    records: int
    unread: int
    bytes: int
    notDue: int


class Child(View):
    name: str
    lagRecords: int
    notDueRecords: int


class PartitionInfo(View):
    index: int
    owner: str
    epoch: int
    start: int
    hwm: int
    frontier: int
    known: bool
    backlog: Backlog
    expiring: Expiring


class Topic(View):
    name: str
    parent: str
    attached: bool
    delayMs: int
    settings: TopicSettings
    partitions: list[PartitionInfo]
    children: list[Child]
    warnings: list[str]
    failures: int
    undispatched: int


class Unreached(View):
    node: str
    reason: str


class Consumer(View):
    name: str
    user: str
    address: str
    held: int
    oldestLeaseMs: int
    oldestPartition: int
    oldestOffset: int
    acksPerS: float


class Consumers(View):
    consumers: list[Consumer]
    unreached: list[Unreached]


class Job(View):
    partition: int
    offset: int
    record: Record
    deliveries: int
    heldMs: int
    dueInMs: int
    consumer: str
    reason: str
    reasonLost: bool
    detail: str
    #: "ready", "in_flight" or "delayed".
    state: str


class Jobs(View):
    jobs: list[Job]
    more: bool
    nextPartition: int
    nextOffset: int
    unreached: list[Unreached]
    skipped: int


class FoundJobs(View):
    jobs: list[Job]
    nextPageToken: str
    scanned: int
    unreached: list[Unreached]
    skipped: int


class KeyJobs(View):
    #: None for the records without a key.
    key: bytes | None
    partition: int
    ready: int
    inFlight: int
    delayed: int
    oldestReadyMs: int


class Keys(View):
    keys: list[KeyJobs]
    unindexed: int
    unreached: list[Unreached]


class Member(View):
    id: str
    addr: str
    status: str
    role: str
    diskWarning: str
    diskHung: bool
    suspects: list[Unreached]


class CopyTimes(View):
    throttleUs: int
    sourceDiskUs: int
    linkUs: int
    targetDiskUs: int
    processorUs: int
    sourceOrLinkUs: int


class Move(View):
    topic: str
    partition: int
    moveId: int
    phase: str
    outcome: str
    bottleneck: str
    copyTimes: CopyTimes
    readyUs: int
    rereadBytes: int
    waitsFor: str


class Moves(View):
    moves: list[Move]
    finished: list[Move]


class Schedule(View):
    """Times are in ms since 1970, and 0 is none. `job` is None for a caller who may not consume the topic."""

    name: str
    cron: str
    zone: str
    everyMs: int
    maxLateMs: int
    paused: bool
    user: str
    job: Record | None
    nextRunsMs: list[int]
    pendingRunMs: int
    lastRunMs: int
    runs: int
    skipped: int
    problem: str


_KINDS = {kind.__name__: kind for kind in View.__subclasses__()}


def view(kind: type[V], struct: Any) -> V:
    """Copies a struct of the schema into a plain object of the class `kind`, without `error`."""
    return kind(**{name: _copy(getattr(struct, name)) for name in struct.schema.fieldnames if name != "error"})


def _copy(value: Any) -> Any:
    """Copies any value of the schema into plain Python values."""
    if isinstance(value, (int, float, str, bytes)):
        return value
    if hasattr(value, "__len__"):
        return [_copy(item) for item in value]
    if hasattr(value, "raw"):
        return enumerant(value)
    name = value.schema.node.displayName.rpartition(":")[2]
    return read_record(value) if name == "Record" else view(_KINDS.get(name, View), value)


def enumerant(value: Any) -> str:
    """Returns the name of an enum's value, or "unknown" for one that this schema lacks."""
    try:
        return str(value)
    except RuntimeError as cause:  # a newer node may know more of them
        raise_if_foreign(cause)
        return "unknown"
