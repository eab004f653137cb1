"""Records and leases, to and from the schema."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import capnp

from ._errors import NaradError
from ._extras import NO_EXTRAS, Extras, Options
from ._numbers import UINT64_MAX, count

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

# A parser of its own, so that a program can load another copy of the files.
_parser = capnp.SchemaParser()
schema: Any = _parser.load(str(Path(__file__).with_name("client.capnp")))

Fields = dict[str, Any]
_new = tuple.__new__

#: As ms this is in 1973, so a smaller float comes from `time.time()`.
FLOAT_MS_MIN = 1e11


class _Record(NamedTuple):
    value: bytes
    key: bytes | None = None
    time_ms: int = 0


class Record(_Record):
    """Records of one key go to one partition; None is not the empty key. With `time_ms` 0 the node's clock decides.

    `headers` maps names to str, bytes or numbers. One of `delay` (a timedelta), `delay_ms`, `at` (an aware datetime)
    and `at_ms` holds the record back. Within its topic's window, a repeat of its key and `dedup_id` is not stored.
    These are no items of the tuple, so `==` ignores them.
    A record that was read is produced without its due time, its id and its `narad.` headers.
    """

    _extras = NO_EXTRAS

    def __new__(cls, value: bytes, key: bytes | None = None, time_ms: int = 0, **options: Unpack[Options]) -> Self:
        record = _new(cls, (value, key, time_ms))
        if options:
            record._extras = NO_EXTRAS.changed(options)
        return record

    @property
    def headers(self) -> Mapping[str, bytes]:
        """Read-only, in the order in which they were given."""
        return MappingProxyType(self._extras.headers)

    @property
    def delay_ms(self) -> int:
        """0 in a record that was read: the node has turned it into `at_ms`."""
        return self._extras.delay_ms

    @property
    def at_ms(self) -> int:
        """When it is due, in ms since 1970; 0: it has no such time."""
        return self._extras.at_ms

    @property
    def dedup_id(self) -> bytes | None:
        """None: it has no id."""
        return self._extras.dedup_id

    def _replace(self, /, **changes: Any) -> Self:
        """Takes the keywords of the constructor, and keeps what is not named."""
        options: Any = {name: changes.pop(name) for name in Options.__optional_keys__ & changes.keys()}
        record = super()._replace(**changes)
        if options or self._extras is not NO_EXTRAS:
            record._extras = self._extras.changed(options)
        return record

    __replace__ = _replace

    def __repr__(self) -> str:
        shown = [f", {name}={value!r}" for name, value in zip(("headers", "delay_ms", "at_ms"), self._extras) if value]
        if self.dedup_id is not None:
            shown.append(f", dedup_id={self.dedup_id!r}")
        return f"{super().__repr__()[:-1]}{''.join(shown)})"


class _Placed(NamedTuple):
    partition: int | None = None
    offset: int | None = None


class Placed(_Placed):
    """Where a record is. Both None: it is stored, and on its way to its partition's owner."""

    #: It is a repeat of the record at `offset`. False without an offset, since the owner judges it later.
    #: An attribute and no field, so that the tuple keeps its two items.
    duplicate: bool = False

    def __repr__(self) -> str:
        return super().__repr__() + (" (duplicate)" if self.duplicate else "")


class Lease(NamedTuple):
    """Names one delivery of a record."""

    partition: int
    offset: int
    nonce: int


class _Delivery(NamedTuple):
    record: Record
    lease: Lease
    deliveries: int


class Delivery(_Delivery):
    """A leased record. `deliveries` includes this one."""

    # Attributes and no fields, so that the tuple keeps its three items.
    if TYPE_CHECKING:
        alone: bool
        topic: str
        _lease_state: Any  # the worker's `LeaseState`
    #: The record may be what kills its consumers: run it while holding no other lease. Workers do that by themselves.
    alone = False
    #: Both are set by a worker.
    topic = ""
    _lease_state = None

    @property
    def lease_lost(self) -> bool:
        """In a worker's handler: the record may go to another worker. After a True the worker does not ack it."""
        return self._lease_state is not None and self._lease_state.tell_if_lost()

    def __reduce__(self) -> tuple[Any, ...]:
        # Without the lease's state: a copy in another process would see no extensions.
        return type(self), tuple(self), {key: value for key, value in vars(self).items() if key in ("alone", "topic")}


class Replayed(NamedTuple):
    """A record that was read without a lease."""

    offset: int
    record: Record


def as_bytes(name: str, value: object) -> bytes:
    """Returns a bytes-like value as bytes, and refuses anything else."""
    # pycapnp would take a str for base64, and store what that decodes to.
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise TypeError(f"{name} must be bytes, not {type(value).__name__}; text needs .encode()")
    return bytes(value)


def record_fields(record: Record) -> Fields:
    """Converts a record to the schema's fields.

    It checks everything, so that one caller's mistake cannot fail the call that it shares with
    others.
    """
    if type(record) is Record:
        value, key, time_ms = record  # faster than three attributes
        extras = record._extras
    else:
        try:
            value = record.value
            key = record.key
            time_ms = record.time_ms
        except AttributeError:
            raise TypeError(f"records must be a list of Record, not of {type(record).__name__}") from None
        extras = record._extras if isinstance(record, Record) else NO_EXTRAS
    fields: Fields = {"value": value if type(value) is bytes else as_bytes("value", value)}
    if key is not None:
        fields["key"] = as_bytes("key", key)
    if time_ms != 0:
        if isinstance(time_ms, float) and time_ms < FLOAT_MS_MIN:
            raise TypeError(f"time_ms counts milliseconds since 1970, and {time_ms} looks like seconds")
        whole_ms = time_ms // 1 if isinstance(time_ms, float) else time_ms
        fields["timeMs"] = count("time_ms, in ms since 1970,", whole_ms, most=UINT64_MAX)
    if extras is not NO_EXTRAS:
        fields.update(extras.fields())
    return fields


def lease_fields(delivery: Delivery) -> Fields:
    """Converts a delivery's lease to the schema's fields."""
    if not isinstance(delivery, Delivery):
        raise TypeError("deliveries must be a list of what consume has returned")
    partition, offset, nonce = delivery.lease
    return {"partition": partition, "offset": offset, "nonce": nonce}


# Reading is most of a consumer's CPU time. Fields that are looked up once take a fifth of the time of pycapnp's
# attributes, and `tuple.__new__` half of that of a constructor.
_LEASE, _RECORD, _DELIVERIES = map(schema.Delivery.schema.fields.get, ("lease", "record", "deliveries"))
_ALONE = schema.Delivery.schema.fields["alone"]
_PARTITION, _OFFSET, _NONCE = map(_LEASE.schema.fields.get, ("partition", "offset", "nonce"))
_VALUE, _KEY, _TIME_MS = map(_RECORD.schema.fields.get, ("value", "key", "timeMs"))
_HEADERS, _AT_MS, _DEDUP_ID = map(_RECORD.schema.fields.get, ("headers", "atMs", "dedupId"))
_COMMITTED = schema.ProduceResult.schema.fields["committed"]
_IN_PARTITION, _AT_OFFSET, _DUPLICATE = map(_COMMITTED.schema.fields.get, ("partition", "offset", "duplicate"))
_POLLED = schema.Node.schema.methods["consume"].result_type
_RECORDS, _ACKED, _UNREACHED = map(_POLLED.fields.get, ("records", "acked", "unreached"))
_LEASE_ERROR = schema.LeaseResult.schema.fields["error"]


def read_record(record: Any) -> Record:
    """Converts the schema's `Record`."""
    get = record._get_by_field
    has = record._has_by_field
    read = _new(Record, (get(_VALUE), get(_KEY) if has(_KEY) else None, get(_TIME_MS)))
    if has(_HEADERS):  # a record with only a due time or an id has an empty list
        headers = {header.name: header.value for header in get(_HEADERS)}
        dedup_id = get(_DEDUP_ID) if has(_DEDUP_ID) else None
        read._extras = Extras(
            headers, 0, get(_AT_MS), headers_were_read=True, time_was_read=True, dedup_id=dedup_id, id_was_read=True
        )
    return read


def _read_delivery(delivery: Any) -> Delivery:
    """Converts the schema's `Delivery`."""
    get = delivery._get_by_field
    of_lease = get(_LEASE)._get_by_field
    lease = _new(Lease, (of_lease(_PARTITION), of_lease(_OFFSET), of_lease(_NONCE)))
    return _new(Delivery, (read_record(get(_RECORD)), lease, get(_DELIVERIES)))


def read_deliveries(answer: Any) -> list[Delivery]:
    """Returns the records in the answer of a consume."""
    records = answer._get_by_field(_RECORDS)
    deliveries = [_read_delivery(delivery) for delivery in records]
    if len(deliveries) == 1 and records[0]._get_by_field(_ALONE):  # such a record comes without others
        deliveries[0].alone = True
    return deliveries


def read_acked_and_deliveries(answer: Any) -> tuple[list[NaradError | None], list[Delivery]]:
    """Returns the results of the acks that a consume has carried, and its records."""
    return list(map(read_settled, answer._get_by_field(_ACKED))), read_deliveries(answer)


def read_unreached_owners(answer: Any) -> list[str]:
    """Returns the ids of the owners that the node could not reach for a consume."""
    return list(answer.unreached) if answer._has_by_field(_UNREACHED) else []


def read_placed(result: Any) -> Placed | NaradError:
    """Converts the result of producing one record."""
    if result._has_by_field(_COMMITTED):
        get = result._get_by_field(_COMMITTED)._get_by_field
        return _new(Placed, (get(_IN_PARTITION), get(_AT_OFFSET)))
    return Placed() if result.which == "accepted" else NaradError.read(result.error)


def read_placed_full(result: Any) -> Placed | NaradError:
    """Converts the result of `produceFull` for one record, including `duplicate`.

    It is apart from `read_placed`, so that plain records do not pay for reading that field.
    """
    placed = read_placed(result)
    if type(placed) is Placed and placed.offset is not None:
        if result._get_by_field(_COMMITTED)._get_by_field(_DUPLICATE):
            placed.duplicate = True
    return placed


def read_settled(result: Any) -> NaradError | None:
    """Returns the error of an ack or nack of one lease, or None if it has succeeded."""
    return NaradError.read(result.error) if result._has_by_field(_LEASE_ERROR) else None
