"""The calls of a client: their arguments and results.

A `send` function makes a call on a node, and a `read` function converts its answer. The *main
channel* is the client's connection to whichever node answers. A *poll* is a `consume` call to a
node. Its `ahead` asks for up to that many records beyond `max_records`, which a worker prefetches.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, Literal, Optional, cast, get_args

from .._connection.connection import Send
from .._connection.releases import release_of
from .._details import read_detail
from .._errors import (
    TRANSIENT,
    TRY_AGAIN,
    LocalCause,
    NaradError,
    ProduceError,
    Reason,
    any_failed,
    counted,
    read_reason,
    warn,
    with_local_cause,
)
from .._extras import Text, give_id, give_random_ids, id_bytes
from .._numbers import UINT32_MAX, UINT64_MAX, Millis, count, duration, millis, remaining_ms
from .._records import (
    Delivery,
    Fields,
    Placed,
    Record,
    as_bytes,
    lease_fields,
    read_acked_and_deliveries,
    read_deliveries,
    read_placed,
    read_placed_full,
    read_settled,
    record_fields,
)
from .._views import Consumers, FoundJobs, Jobs, Keys, Member, Moves, NodeInfo, Topic, Unreached, enumerant, view
from .base import Unsettled
from .existing import check_existing
from .listing import JobState, read_found_jobs, read_jobs, read_keys, schema_state
from .poll_router import PLAIN_WAIT_MAX_MS
from .replay import LAST_OFFSET, Page, ReplayCursor, read_page
from .schedules import ScheduleCalls
from .settings import (
    Setting,
    WorkerSettings,
    could_lose_jobs,
    has_max_rate,
    log_warnings,
    may_have_unfinished_jobs,
    setting_fields,
)

JobAction = Literal["giveBack", "deadLetter", "discard"]
Cancelled = Literal["waiting", "running"]
ReadDeliveries = Callable[[Any], list[Delivery]]
#: The results of a poll's acks, and its records. The records are None if the poll has failed.
Polled = tuple[list[Optional[NaradError]], Optional[list[Delivery]]]

#: The least time from a follower's call that brought nothing to its next.
_EMPTY_REPLAY_S = 0.25
#: How long a node may wait for the others during a purge.
_PURGE_S = 15.0
#: The most bytes that a worker's poll asks for. It is the schema's default.
_POLL_BYTES = 1 << 20
#: The first release whose nodes refuse a change of settings that would lose jobs.
_CHECKS_LOSS_SINCE = (0, 22, 0)


class Calls(ScheduleCalls):
    """The methods that `Client` has as they are, and `BlockingClient` without `await`."""

    async def produce(
        self, topic: str, records: Iterable[Record], partition: int = -1, *, dedup_id: Text | None = None
    ) -> list[Placed]:
        """Stores any number of records; each is on a disk when this returns. Raises `ProduceError` if any is not.

        Without a partition the key decides, or else the id, or else the owners take turns. What is in doubt is sent
        again, so a record without an id can be stored twice. `dedup_id` is the id of a single record.
        Small batches of concurrent callers share a call. In an ordered topic, calls with a key in common take turns.
        """
        if not isinstance(topic, str):
            raise TypeError(f"topic must be a str, not {type(topic).__name__}")
        partition = count("partition", partition, least=-1, most=UINT32_MAX >> 1)
        items = list(map(record_fields, records))
        if dedup_id is not None:
            give_id(items, dedup_id)
        random_id_items = give_random_ids(items) if self._dedup_ids else []

        # The results of plain records are quicker to read, since none is a duplicate. A record with
        # headers, a due time or an id has the field `headers`.
        method = "produce"
        for item in items:
            if "headers" in item:
                method = "produceFull"
                break
        read = read_placed if method == "produce" else read_placed_full

        def send(node: Any, part: list[Fields]) -> Any:
            # Frequent calls name their arguments, as positional ones cost pycapnp a lookup.
            return getattr(node, method)(topic=topic, records=part, partition=partition, timeoutMs=self._call_ms)

        results = await self._store(topic, partition, method, send, read, items, random_id_items)
        if any_failed(results):
            raise ProduceError(results)
        return results

    async def consume(
        self,
        topic: str,
        max_records: int = 100,
        max_bytes: int = 1 << 20,
        wait_ms: Millis = 0,
        visibility_ms: Millis = 0,
    ) -> list[Delivery]:
        """Leases records for `visibility_ms` (0: the topic's setting). Waits up to `wait_ms` for the first.

        If the call is cancelled or interrupted, what it has leased goes back, and that delivery does not count.
        """
        return await self._consume(read_deliveries, topic, max_records, max_bytes, wait_ms, visibility_ms)

    async def _consume(
        self, read: ReadDeliveries, topic: str, max_records: int, max_bytes: int, wait_ms: Millis, visibility_ms: Millis
    ) -> list[Delivery]:
        """Does the work of `consume`, with `read` to convert the answer.

        `BlockingClient` passes its own `read`, to keep hold of the records if it is interrupted.
        """
        max_records = count("max_records", max_records)
        max_bytes = count("max_bytes", max_bytes)
        wait_ms = millis("wait_ms", wait_ms, most=UINT32_MAX)
        visibility_ms = millis("visibility_ms", visibility_ms, most=UINT32_MAX)

        def send(node: Any) -> Any:
            return self._send_poll(
                topic,
                max_records,
                ahead=0,
                max_bytes=max_bytes,
                visibility_ms=visibility_ms,
                wait_ms=wait_ms,
                consume=node.consume,
            )

        return await self._call(send, read, TRANSIENT, wait_s=wait_ms / 1000)

    async def _poll_for_worker(
        self,
        topic: str,
        max_records: int,
        wait_ms: int,
        visibility_ms: int,
        retry_codes: frozenset[str],
        ahead: int = 0,
    ) -> list[Delivery]:
        """Leases records for a worker, and retries after the errors in `retry_codes`.

        The poll uses the main channel, except that in a network split it alternates between both
        sides. The poll router chooses the node, and may pass a shorter `wait_ms` to `send`.
        """

        def send(wait_ms: int, node: Any) -> Any:
            consume = node.consume
            # Only the answer tells of a split, so a long wait has to end when one begins.
            if wait_ms > PLAIN_WAIT_MAX_MS:
                consume = partial(consume, untilUnreached=True)
            return self._send_poll(topic, max_records, ahead, _POLL_BYTES, visibility_ms, wait_ms, consume)

        attempt = partial(self._current_state().poll_router.poll, topic, send, wait_ms)
        return await self._retry(attempt, retry_codes, wait_ms / 1000)

    def _send_poll(
        self, topic: str, max_records: int, ahead: int, max_bytes: int, visibility_ms: int, wait_ms: int, consume: Any
    ) -> Any:
        """Calls `consume`, a node's method, with the arguments of a poll and this client's name.

        A poll that carries acks does not come here, since `_ack_and_consume` makes its own call.
        """
        return consume(
            topic=topic,
            maxRecords=max_records,
            ahead=ahead,
            maxBytes=max_bytes,
            waitMs=wait_ms,
            visibilityMs=visibility_ms,
            consumer=self.name,
        )

    async def ack(self, topic: str, deliveries: Iterable[Delivery]) -> Unsettled:
        """Done with these. Asks again for `give_up_s` while an owner is away. Returns those that were not settled.

        After `staleLease` the record is settled already, or has gone to another consumer.
        """
        return await self._settle(
            deliveries, lambda node, leases: node.ack(topic=topic, leases=leases), topic, batch_key="ack"
        )

    async def nack(
        self,
        topic: str,
        deliveries: Iterable[Delivery],
        delay_ms: Millis = 0,
        *,
        unread: bool = False,
        reason: Reason | None = "",
        detail: Reason | None = None,
    ) -> Unsettled:
        """Gives these back, for delivery after `delay_ms`; 0: the topic's retry backoff, if any. Returns as `ack`.

        `unread`: nobody has looked at them, so they come again at once, and this delivery does not count.
        `reason`: text or an exception, cut to 512 bytes. `jobs` shows it, and a dead letter has it as `narad.reason`.
        `detail`: the same, but of many lines and 4 KiB, as `narad.detail`. By default it is the trace of `reason`.
        """
        delay_ms = millis("delay_ms", delay_ms, most=UINT32_MAX)
        detail = read_detail(detail, reason)
        reason = read_reason(reason)

        def send(node: Any, leases: list[Fields]) -> Any:
            return node.nack(topic=topic, leases=leases, delayMs=delay_ms, unread=unread, reason=reason, detail=detail)

        return await self._settle(deliveries, send, topic, batch_key=("nack", delay_ms, unread, reason, detail))

    async def postpone(self, topic: str, deliveries: Iterable[Delivery], delay: timedelta) -> Unsettled:
        """Gives these back, for delivery after `delay`. This delivery does not count. Returns as `ack`."""
        left_ms = remaining_ms("delay", duration("delay", delay))
        delay_ms = millis("delay", left_ms)
        return await self._settle(
            deliveries,
            lambda node, leases: node.postpone(topic=topic, leases=leases, delayMs=delay_ms),
            topic,
            batch_key=("postpone", delay_ms),
        )

    async def reject(
        self, topic: str, deliveries: Iterable[Delivery], reason: Reason | None = "", *, detail: Reason | None = None
    ) -> Unsettled:
        """Makes dead letters of these at once, with `reason` and `detail` as in `nack`. Returns as `ack`.

        Raises `refused` if the topic has no dead-letter topic. The leases then go on.
        """
        detail = read_detail(detail, reason)
        reason = read_reason(reason)

        unsettled = await self._settle(
            deliveries, lambda node, leases: node.reject(topic, leases, reason, detail=detail), topic
        )
        for _, error in unsettled:
            if error.code == "refused":
                raise error
        return unsettled

    async def cancel(
        self, topic: str, dedup_id: Text, key: bytes | None = None, *, partition: int = -1
    ) -> Cancelled | None:
        """Ends the unfinished record with this id, and frees the id. The topic needs `dedup_until_done`.

        `key` and `partition` are those of its produce. Returns "waiting", "running" (its lease is lost, which stops
        it only in a worker with `stop_lost_jobs`), or None if there is no such record.
        """
        fields = {
            "dedupId": id_bytes(dedup_id) or b"",
            "partition": count("partition", partition, least=-1, most=UINT32_MAX >> 1),
        }
        if key is not None:
            fields["key"] = as_bytes("key", key)

        outcome = await self._call(
            lambda node: node.cancel(topic=topic, **fields), lambda answer: enumerant(answer.outcome), TRY_AGAIN
        )
        return None if outcome == "notFound" else cast(Cancelled, outcome)

    async def extend(self, topic: str, deliveries: Iterable[Delivery], visibility_ms: Millis) -> Unsettled:
        """Keeps these for `visibility_ms` from now. Returns as `ack`."""
        visibility_ms = millis("visibility_ms", visibility_ms, most=UINT32_MAX)
        return await self._settle(
            deliveries, lambda node, leases: node.extend(topic, leases, visibility_ms, consumer=self.name), topic
        )

    async def create_topic(
        self,
        /,
        topic: str,
        partitions: int | None = None,
        parent: str = "",
        *,
        exist_ok: bool = False,
        **settings: Setting,
    ) -> Topic:
        """`settings` are fields of `TopicSettings`, as in `retention_ms=86_400_000` or the schema's `retentionMs`.

        `ordered=True` delivers each key's records in order, one at a time. `dedup_window` takes a timedelta.
        `max_rate="100/s"` limits deliveries, and each partition gets an equal share of it. So `partitions` is 1 by
        default with a rate, and 3 without.
        With `exist_ok`, a topic that exists is returned as it is, and what differs from the call is logged. But if
        `ordered` or `replace_waiting` differs, which only a creation can set, it raises `topicExists`.
        `parent` only keeps the topic off that topic's nodes, and warns: `create_child` makes a child.
        """
        if parent:
            message = f"parent= makes no child: {topic!r} gets no record of {parent!r}; use create_child"
            warn(message)

        fields = setting_fields(settings, ("partitions", "parent", "exist_ok"))
        wanted = dict(fields)
        if partitions is None:
            partitions = 1 if has_max_rate(fields) else 3
        else:
            partitions = wanted["partitions"] = count("partitions", partitions)

        return await self._create(
            topic, wanted, exist_ok, lambda node: node.createTopic(topic, partitions, parent, fields), _read_topic
        )

    async def create_child(
        self,
        /,
        topic: str,
        parent: str,
        partitions: int | None = None,
        *,
        delay: timedelta | None = None,
        from_start: bool = False,
        exist_ok: bool = False,
        **settings: Setting,
    ) -> Topic:
        """Creates a topic that gets every record which `parent` stores from now on, each `delay` later.

        With `from_start` it also gets those that `parent` holds. `partitions` is the parent's by default, or 1 with
        a rate. `settings` are as in `create_topic`.
        With `exist_ok`, a child of this parent that exists is treated as in `create_topic`.
        """
        fields = setting_fields(settings, ("partitions", "delay", "from_start", "exist_ok"))
        partitions = 0 if partitions is None else count("partitions", partitions, least=1)
        delay_ms = 0 if delay is None else millis("delay", duration("delay", delay), most=UINT64_MAX)
        if not isinstance(from_start, bool):
            raise TypeError(f"from_start must be True or False, not {from_start!r}")
        attach = {"parent": parent, "delayMs": delay_ms, "fromStart": from_start}

        wanted = dict(fields)
        if partitions:
            wanted["partitions"] = partitions
        if delay is not None:
            wanted["delayMs"] = delay_ms

        child = await self._create(
            topic,
            wanted,
            exist_ok,
            lambda node: node.createChild(topic, partitions, fields, attach),
            lambda answer: _read_topic(answer.attached),
        )
        if not child.attached or child.parent != parent:
            message = f"topic {topic} exists, and is no child of {parent}"
            raise NaradError("topicExists", message, "choose another name, or use narad topic attach")
        return child

    async def _create(
        self, topic: str, wanted: Fields, exist_ok: bool, send: Send, read: Callable[[Any], Topic]
    ) -> Topic:
        """Creates a topic with `send`.

        With `exist_ok`, returns the existing topic instead of failing, once it is compared with `wanted`.
        """
        # Only `exist_ok` retries an unknown outcome, since the first attempt may have succeeded.
        retry_codes = TRANSIENT if exist_ok else TRY_AGAIN
        try:
            created = await self._call(send, read, retry_codes)
        except NaradError as error:
            if not exist_ok:
                raise
            existing = await self._find_existing(topic, error)
            check_existing(existing, wanted)
            return existing

        self._order.remember(topic, created.settings.ordered)
        log_warnings(created)
        return created

    async def _find_existing(self, topic: str, error: NaradError) -> Topic:
        """Returns the topic whose creation has failed with `error`, or raises that if there is none."""
        if error.code == "topicExists":
            return await self.describe_topic(topic)

        # The user's permission and the cluster's features are checked before the name, so the topic
        # may exist despite these errors. A lookup that fails for good leaves the first error.
        if error.detail == "missing_grant" or error.code == "unsupported":
            try:
                return await self.describe_topic(topic)
            except NaradError as lookup_error:
                if lookup_error.code in TRANSIENT:
                    raise
        raise error

    async def alter_topic(
        self, /, topic: str, *, partitions: int | None = None, accept_loss: bool = False, **settings: Setting
    ) -> Topic:
        """Changes these settings and leaves the others. With `partitions` it grows, and keys hash over all of them.

        A call that is refused changes nothing.
        Without `accept_loss`, a lower retention or `feed_only` that could lose unfinished jobs is `refused`, with the
        detail `would_delete`. A node of 0.21.0 cannot tell, so there it is `unsupported` while any job is unfinished.
        """
        fields = setting_fields(settings, ("partitions", "accept_loss"))
        if not isinstance(accept_loss, bool):
            raise TypeError(f"accept_loss must be True or False, not {accept_loss!r}")

        if partitions is not None:
            partitions = count("partitions", partitions, least=1)

        def send(node: Any) -> Any:
            if partitions is None:
                return node.alterTopic(topic, fields, list(fields), accept_loss)
            if not fields:
                return node.growTopic(topic, partitions)
            return node.alterAndGrowTopic(topic, fields, list(fields), partitions, accept_loss)

        if could_lose_jobs(fields) and not accept_loss:
            altered = await self._alter_without_loss(topic, fields, send)
        else:
            altered = await self._call(send, _read_topic)

        if fields:
            log_warnings(altered)
        return altered

    async def _alter_without_loss(self, topic: str, fields: Fields, send: Send) -> Topic:
        """Changes settings with `send`, unless that could lose jobs at a node which does not check."""
        try:
            return await self._call(partial(_send_if_node_checks_loss, send), _read_topic)
        except NaradError as error:
            if error._local_cause is not LocalCause.TOO_OLD:
                raise
            current = await self.describe_topic(topic)
            if could_lose_jobs(fields, current.settings) and may_have_unfinished_jobs(current):
                raise

        return await self._call(send, _read_topic)

    async def describe_topic(self, topic: str, *, retention_ms: Millis = 0, retention_bytes: int = 0) -> Topic:
        """Its settings, and its partitions with owners and offsets.

        With a retention, each partition's `expiring` says what that would delete. Nothing is changed.
        """
        retention_ms = millis("retention_ms", retention_ms, most=UINT64_MAX)
        retention_bytes = count("retention_bytes", retention_bytes, most=UINT64_MAX)
        return await self._call(lambda node: node.describeTopic(topic, retention_ms, retention_bytes), _read_topic)

    async def delete_topic(self, topic: str) -> None:
        """Deletes it with all its records."""
        await self._call(lambda node: node.deleteTopic(topic), lambda _: None, TRY_AGAIN)

    async def purge_topic(self, topic: str, *, dry_run: bool = False, forget_ids: bool = False) -> int:
        """Acks every record that waits, is delayed or is leased, and returns how many. `dry_run` only counts them.

        Dedup ids go on counting for their window, unless `forget_ids` frees them.
        Raises `unavailable` if a node has not done its part; the others have done theirs.
        """
        if forget_ids:
            return await self._purge(lambda node: node.purgeTopicAndIds(topic, dry_run), dry_run)
        return await self._purge(lambda node: node.purgeTopic(topic, dry_run), dry_run)

    async def purge_key(self, topic: str, key: bytes, dry_run: bool = False) -> int:
        """As `purge_topic`, for the records of one key. The topic must be fair or ordered, as for `keys`.

        It is not repeated after an unknown outcome, since that would also end the key's newer records.
        If the error's `detail` is `purge_running`, the purge goes on, and a repeat waits for it.
        """
        key = as_bytes("key", key)
        return await self._purge(lambda node: node.purgeKey(topic=topic, key=key, dryRun=dry_run), dry_run)

    async def _purge(self, send: Send, dry_run: bool) -> int:
        """Makes a purge call, and returns the number of records. Raises if a node was left out."""
        # Only a dry run retries an unknown outcome, since a second purge would end newer records.
        retry_codes = TRANSIENT if dry_run else TRY_AGAIN
        records, unreached, is_running = await self._call(send, _read_purged, retry_codes, wait_s=_PURGE_S)

        if unreached:
            verb = "counted" if dry_run else "purged"
            missing = "; ".join(f"{missed.node} is left out: {missed.reason}" for missed in unreached)
            message = f"{counted(records, 'record is', 'records are')} {verb}, but {missing}"
            if is_running:
                hint = "the purge goes on; repeat it until it succeeds"
                raise NaradError("unavailable", message, hint, detail="purge_running")
            raise NaradError("unavailable", message, "repeat it later")
        return records

    async def pause_topic(self, topic: str) -> list[Unreached]:
        """Stops deliveries; produce and acks go on. Returns the nodes that follow only once they hear of it."""
        return await self._call(lambda node: node.pauseTopic(topic, paused=True), _read_unreached)

    async def resume_topic(self, topic: str) -> list[Unreached]:
        """Ends a pause. Returns as `pause_topic`."""
        return await self._call(lambda node: node.pauseTopic(topic, paused=False), _read_unreached)

    async def consumers(self, topic: str) -> Consumers:
        """Those that hold records or have called lately, the oldest lease first."""
        return await self._call(lambda node: node.listConsumers(topic), partial(view, Consumers))

    async def keys(self, topic: str, max_keys: int = 20) -> Keys:
        """The keys with the most unfinished records, the largest first. A key has a row for each of its partitions.

        The topic needs `fair`, `key_max_leases`, `ordered` or `replace_waiting`. `max_keys` is at most 100.
        `unindexed` counts the records that are left out, because their owner has not indexed their keys.
        """
        max_keys = count("max_keys", max_keys)
        return await self._call(lambda node: node.listKeys(topic, max_keys), read_keys)

    async def jobs(
        self, topic: str, state: JobState = "ready", partition: int = 0, offset: int = 0, max_records: int = 100
    ) -> Jobs:
        """A page of the unfinished records in a state, from this partition and offset on. Nothing is leased.

        `state` is "ready" (with the blocked and spent ones), "in_flight" or "delayed". A job's `reason` and `detail`
        say why it last failed. With `more`, the next page begins at `nextPartition` and `nextOffset`.
        """
        wanted = schema_state(state)
        partition = count("partition", partition)
        offset = count("offset", offset, most=LAST_OFFSET)
        max_records = count("max_records", max_records)

        return await self._call(
            lambda node: node.listJobs(topic, wanted, partition, offset, maxRecords=max_records),
            read_jobs,
        )

    async def find_jobs(
        self,
        topic: str,
        search: str = "",
        *,
        newest: bool = False,
        state: JobState | None = None,
        partition: int = -1,
        page_token: str = "",
        max_records: int = 100,
    ) -> FoundJobs:
        """As `jobs`, for those with `search` in their value, key, headers or reason, in any letter case.

        By default it looks at all states and partitions. `newest` lists the newest first.
        A page can be empty: repeat the call with its `nextPageToken` as `page_token`, until that is empty.
        """
        if not isinstance(search, str):
            raise TypeError(f"search must be a str, not {type(search).__name__}")

        fields = {
            "search": search,
            "newest": bool(newest),
            "state": schema_state("ready" if state is None else state),
            "anyState": state is None,
            "partition": count("partition", partition, least=-1, most=UINT32_MAX >> 1),
            "pageToken": page_token,
            "maxRecords": count("max_records", max_records),
        }
        return await self._call(lambda node: node.findJobs(topic=topic, **fields), read_found_jobs)

    async def settle_job(self, topic: str, partition: int, offset: int, action: JobAction) -> None:
        """Gives back, dead-letters or discards one record, even if a consumer holds it."""
        _check_choice("action", action, JobAction)
        partition = count("partition", partition)
        offset = count("offset", offset, most=LAST_OFFSET)
        await self._call(lambda node: node.settleJob(topic, partition, offset, action), lambda _: None, TRY_AGAIN)

    async def redrive_job(self, topic: str, partition: int, offset: int) -> str:
        """Sends one record of a dead-letter topic back to the topic that it came from, and returns that topic's name.

        It is stored there before it is acked here, so after an unknown outcome it may be in both.
        """
        partition = count("partition", partition)
        offset = count("offset", offset, most=LAST_OFFSET)
        return await self._call(
            lambda node: node.redriveJob(topic, partition, offset), lambda answer: str(answer.to), TRY_AGAIN
        )

    async def members(self) -> list[Member]:
        """The nodes of the cluster."""
        return await self._call(
            lambda node: node.members(), lambda answer: [view(Member, member) for member in answer.members]
        )

    async def move_to(self, topic: str, partition: int, node_id: str) -> int:
        """Starts to move a partition, and returns the move's id."""
        partition = count("partition", partition)
        return await self._call(
            lambda node: node.moveTo(topic, partition, node_id), lambda answer: int(answer.moveId), TRY_AGAIN
        )

    async def moves(self) -> Moves:
        """The running moves, and the latest that have finished."""
        return await self._call(lambda node: node.moves(), lambda answer: view(Moves, answer))

    async def info(self) -> NodeInfo:
        """The connected node's id, version and limits."""
        return await self._call(lambda node: node.info(), lambda answer: view(NodeInfo, answer.info))

    async def _ack_and_consume(
        self, topic: str, finished: list[Delivery], max_records: int, ahead: int, wait_ms: int, visibility_ms: int
    ) -> Polled:
        """Acks `finished` and polls for more records, in one attempt of one call.

        The call uses the main channel until a node has answered the last ack of such a call with
        `notOwner`. From then on it goes to the owner of the last of `finished`, if connected.

        Returns None or an error for each ack, and the records.
        Returns `[], None` if the call has failed, or was not sent because the next poll has to go
        to the other side of a network split.
        """
        poll_router = self._current_state().poll_router

        def send(node: Any) -> Any:
            return node.consume(
                topic=topic,
                maxRecords=max_records,
                ahead=ahead,
                waitMs=wait_ms,
                visibilityMs=visibility_ms,
                consumer=self.name,
                acks=list(map(lease_fields, finished)),
            )

        partition = finished[-1].lease.partition
        polled = await poll_router.poll_with_acks(topic, partition, send, read_acked_and_deliveries)
        if polled is None:
            return [], None

        ack_results, _ = polled
        last_error = ack_results[-1] if ack_results else None
        if last_error and last_error.code == "notOwner":
            poll_router.note_refusal(topic)  # the next call looks up the owners
        return polled

    async def _ack_at_owner(self, topic: str, finished: list[Delivery]) -> Unsettled:
        """Acks records of one partition as `ack` does, but may first try its owner directly.

        It does so once a node has refused a poll's ack for this topic with `notOwner`, and not in a
        network split. Without a connection to the owner, that attempt uses the main channel.
        """
        poll_router = self._current_state().poll_router
        if not poll_router.routes_to_owners(topic):
            return await self.ack(topic, finished)

        channel = await poll_router.channel_to_partition(topic, finished[0].lease.partition)
        results = await channel.attempt(
            lambda node: node.ack(topic=topic, leases=list(map(lease_fields, finished))),
            lambda answer: list(map(read_settled, answer.results)),
        )

        # What that attempt has not settled takes the usual way, with retries.
        unsettled = finished
        if not isinstance(results, NaradError) and len(results) == len(finished):
            unsettled = [delivery for delivery, error in zip(finished, results) if error]
        return await self.ack(topic, unsettled)

    async def _fetch_worker_settings(self, topic: str) -> WorkerSettings:
        """Asks a node for the settings of a topic that concern its workers."""
        return await self._call(
            lambda node: node.locate(topic), lambda answer: WorkerSettings.read(answer.topic.settings)
        )

    async def _replay_page(self, cursor: ReplayCursor) -> Page:
        """Returns the next page of a replay."""
        began = time.monotonic()
        page = await self._call(cursor.send, read_page, TRANSIENT, wait_s=cursor.wait_ms / 1000)

        # A node of 0.21.0 does not wait.
        if cursor.is_idle(page):
            await asyncio.sleep(max(began + _EMPTY_REPLAY_S - time.monotonic(), 0))
        return page


# Python's errors about arguments show these names, and users know only `Client`.
for _name, _method in inspect.getmembers(Calls, inspect.isfunction):
    _method.__qualname__ = f"Client.{_name}"


def _check_choice(name: str, value: str, choices: object) -> None:
    """Raises `ValueError` unless `value` is one of the `Literal` type `choices`."""
    if value not in get_args(choices):
        raise ValueError(f"{name} must be one of {get_args(choices)}, not {value!r}")


def _send_if_node_checks_loss(send: Send, node: Any) -> Any:
    """Calls `send`, or raises if the node would make a change of settings whatever it loses.

    The check is made for the very node that gets the call, since a retry may go to another.
    """
    if release_of(node.version) >= _CHECKS_LOSS_SINCE:
        return send(node)

    message = f"the node runs {node.version}, and cannot tell whether this change would lose unfinished jobs"
    error = NaradError("unsupported", message, "nothing was changed; upgrade the node, or pass accept_loss=True")
    raise with_local_cause(error, LocalCause.TOO_OLD)


def _read_unreached(answer: Any) -> list[Unreached]:
    """Returns the nodes that an answer lists as not reached."""
    return [view(Unreached, missed) for missed in answer.unreached]


def _read_purged(answer: Any) -> tuple[int, list[Unreached], bool]:
    """Returns how many records a purge has found, the nodes that have not finished, and whether it goes on."""
    # Only the purge of a key has that field.
    is_running = getattr(answer, "remaining", 0) > 0
    return int(answer.records), _read_unreached(answer), is_running


def _read_topic(answer: Any) -> Topic:
    """Returns the topic that an answer describes."""
    return view(Topic, answer.topic)
