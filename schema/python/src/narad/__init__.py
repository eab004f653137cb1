"""Client of Narad, a durable work queue: `Client` for asyncio, `BlockingClient` for plain code and threads.

The layers, from the bottom: `_process`, `_protocol`, `_connection`, `_client`, `_worker`, and the two clients,
`_asyncio` and `_blocking`. The other modules hold plain values. Pickles name them, so they keep their places.
"""

from ._asyncio import Client
from ._blocking.client import BlockingClient
from ._credentials import Credentials
from ._errors import TRY_AGAIN, UNKNOWN, GapError, NaradError, Postpone, ProduceError, Reject, Retry
from ._records import Delivery, Lease, Placed, Record, Replayed, schema
from ._views import (
    Backlog,
    Child,
    Consumer,
    Consumers,
    CopyTimes,
    Expiring,
    FoundJobs,
    Job,
    Jobs,
    KeyJobs,
    Keys,
    Member,
    Move,
    Moves,
    NodeInfo,
    PartitionInfo,
    Schedule,
    Topic,
    TopicSettings,
    Unreached,
)

__version__ = "0.22.0"

__all__ = [
    "TRY_AGAIN",
    "UNKNOWN",
    "Backlog",
    "BlockingClient",
    "Child",
    "Client",
    "Consumer",
    "Consumers",
    "CopyTimes",
    "Credentials",
    "Delivery",
    "Expiring",
    "FoundJobs",
    "GapError",
    "Job",
    "Jobs",
    "KeyJobs",
    "Keys",
    "Lease",
    "Member",
    "Move",
    "Moves",
    "NaradError",
    "NodeInfo",
    "PartitionInfo",
    "Placed",
    "Postpone",
    "ProduceError",
    "Record",
    "Reject",
    "Replayed",
    "Retry",
    "Schedule",
    "Topic",
    "TopicSettings",
    "Unreached",
    "schema",
]
