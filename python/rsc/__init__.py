"""Consumer and producer for sharded Redis Streams coordinated by `rsc`.

`Consumer` and `Producer` block the calling thread. `AsyncConsumer` and `AsyncProducer` are for
asyncio. All four use the Rust client, whose heartbeats do not need the GIL. `Group` and
`AsyncGroup` ask how one key is doing, and act on it.
"""

from . import _metrics
from ._async_consumer import AsyncConsumer
from ._base_consumer import ConsumerHealth, ShardHealth, StopReport
from ._consumer import Consumer
from ._fields import Fields
from ._group import AsyncGroup, Group, KeyStatus, Retried, Skipped
from ._message import Delivery, Message, Shard
from ._metrics import METRICS_COLLECTOR
from ._native import VERSION as __version__
from ._producer import AsyncProducer, Producer, ProducerHealth, Published
from ._run_all import async_run_all, run_all
from ._settings import Credentials, RedisSettings
from ._signals import stop_on_signals
from .errors import (
    AuthenticationError,
    BatchPublishError,
    ClosedError,
    ConfigError,
    CoordinatorError,
    Declined,
    DecodeError,
    Error,
    ForkError,
    IndeterminateError,
    InvalidMessageError,
    OutOfMemoryError,
    Permanent,
    ProducerClosedError,
    PublishError,
    RejectedError,
    RoutingError,
    ShardLostError,
    StartError,
    UnavailableError,
)

__all__ = [
    "AsyncConsumer",
    "AsyncGroup",
    "AsyncProducer",
    "AuthenticationError",
    "BatchPublishError",
    "ClosedError",
    "ConfigError",
    "Consumer",
    "ConsumerHealth",
    "CoordinatorError",
    "Credentials",
    "Declined",
    "DecodeError",
    "Delivery",
    "Error",
    "Fields",
    "ForkError",
    "Group",
    "IndeterminateError",
    "InvalidMessageError",
    "KeyStatus",
    "METRICS_COLLECTOR",
    "Message",
    "OutOfMemoryError",
    "Permanent",
    "Producer",
    "ProducerClosedError",
    "ProducerHealth",
    "PublishError",
    "Published",
    "RedisSettings",
    "RejectedError",
    "Retried",
    "RoutingError",
    "Shard",
    "ShardHealth",
    "ShardLostError",
    "Skipped",
    "StartError",
    "StopReport",
    "UnavailableError",
    "__version__",
    "async_run_all",
    "run_all",
    "stop_on_signals",
]

# Registering later could happen in a forked child, which may inherit the registry's lock.
# The call is here because, with lazy imports, nothing else would run the module `_metrics`.
_metrics.register()
