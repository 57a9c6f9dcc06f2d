"""Exports the Rust client's metrics through `prometheus_client`, if that is installed."""

import functools
from typing import TYPE_CHECKING

from . import _native

if TYPE_CHECKING:
    from prometheus_client import Metric

# The suffix of a metric's name, the labels and the value.
type Sample = tuple[str, list[tuple[str, str]], float]

# The Rust client has no help texts.
HELP = "See docs/reference/metrics.md of Redis Stream Coordinator."


class MetricsCollector:
    """Reads the metrics of all consumers and producers of the calling process."""

    def collect(self) -> list["Metric"]:
        """Returns the current values. `prometheus_client` calls it for each scrape."""
        from prometheus_client import Metric

        families: dict[str, Metric] = {}
        for name, kind, samples in _native.read_metrics():
            if name not in families:
                families[name] = Metric(name.removesuffix("_total"), HELP, kind)
            for suffix, labels, value in samples:
                families[name].add_sample(name + suffix, dict(labels), value)
        return list(families.values())


METRICS_COLLECTOR = MetricsCollector()
"""Is registered in `prometheus_client.REGISTRY`, and can be added to other registries."""


@functools.cache
def register() -> None:
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        return
    REGISTRY.register(METRICS_COLLECTOR)
