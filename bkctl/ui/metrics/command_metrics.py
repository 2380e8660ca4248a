"""Render a command's metrics in Prometheus text format, accumulating across runs.

Counters and histograms are added to the values in the previous run's file, as if one process ran
forever, so that `increase()` and `rate()` work. Gauges describe the last run, except that the
`last_success_` gauges keep their values until the next successful run.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec import Struct
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from bkctl.process.events import Listener
from bkctl.ui.metrics.metrics_file import Samples

PREFIX = "bkctl_"
_LAST_SUCCESS = "last_success_"


class MetricFamily(Struct, frozen=True):
    """The definition of one Prometheus metric: its name, type, help text, labels and buckets.

    Counters that are named after a TiKV metric keep that name, without the usual `_total` suffix.
    """

    name: str
    kind: type[Gauge] | type[Counter] | type[Histogram]
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()

    @property
    def settings(self) -> dict[str, Any]:
        """The keyword arguments (label names, buckets) for creating this
        prometheus_client metric.
        """
        return {"labelnames": self.labels} | ({"buckets": self.buckets} if self.buckets else {})


WARNINGS = MetricFamily(
    "last_run_warnings",
    Gauge,
    "Number of warnings of the last run that need a person, as --warnings-only prints them.",
)


class CommandMetrics(Listener, Collector):
    """The Prometheus metrics that are collected during one execution of a bkctl command.

    Call `render` after the command has ended to get the text for the metrics file.
    """

    def __init__(self, command: str, families: Sequence[MetricFamily]) -> None:
        self.prefix = f"{PREFIX}{command}_"
        self._families = families
        self._names = frozenset(family.name for family in families)
        self._registry = CollectorRegistry()
        self._set_names: set[str] = set()
        self._before: Samples = {}
        self._metrics: dict[str, Any] = {
            family.name: family.kind(
                self.prefix + family.name, family.help, registry=self._registry, **family.settings
            )
            for family in families
        }

    def _set(self, name: str, value: float) -> None:
        self._metrics[name].set(value)
        self._set_names.add(self.prefix + name)

    def set_warnings(self, count: int) -> None:
        """Record how many different warnings the command has logged."""
        self._set(WARNINGS.name, count)

    def render(self, before: Samples) -> bytes:
        """Return this run's metrics in Prometheus text format.

        Counters and histograms continue from `before`, the values that the previous run wrote.
        """
        before = self._before = self._usable(before)
        for family in self._families:
            if family.labels and family.kind is not Gauge:
                for labels in self._labels(family, before):
                    # Keep the series of earlier runs, even if this run did not update them.
                    self._metrics[family.name].labels(**labels)
        totals = CollectorRegistry()
        totals.register(self)
        return generate_latest(totals)

    def collect(self) -> Iterator[Metric]:
        """Yield each metric as a total over all runs, for prometheus_client to format."""
        for family in self._registry.collect():
            kind, own_name = family.type, family.name.removeprefix(self.prefix)
            # The library appends `_total` to every counter, so a counter with TiKV's name must be
            # untyped.
            is_renamed = kind == "counter" and own_name in self._names
            total = Metric(family.name, family.documentation, "unknown" if is_renamed else kind)
            for sample in family.samples:
                if sample.name == f"{family.name}_created":
                    continue
                name = family.name if is_renamed else sample.name
                value, key = sample.value, (name, frozenset(sample.labels.items()))
                if kind != "gauge":
                    value += self._before.get(key, 0.0)
                elif own_name.startswith(_LAST_SUCCESS) and name not in self._set_names:
                    value = self._before.get(key, value)
                total.add_sample(name, sample.labels, value)
            yield total

    def _usable(self, before: Samples) -> Samples:
        """Return the metric values `before`, from the previous run, without outdated histograms.

        A histogram is outdated if its bucket boundaries have changed, because new observations
        cannot be added to its counts.
        """
        usable = dict(before)
        for family in self._families:
            buckets = {float(bound) for bound in (*family.buckets, math.inf)}
            name = self.prefix + family.name
            found = [float(dict(key[1])["le"]) for key in before if key[0] == f"{name}_bucket"]
            if found and {*found} != buckets:
                for part in ("_bucket", "_count", "_sum"):
                    usable = {key: usable[key] for key in usable if key[0] != name + part}
        return usable

    def _labels(self, family: MetricFamily, before: Samples) -> Iterator[dict[str, str]]:
        name = self.prefix + family.name
        for sample, labels in before:
            if sample in (name, f"{name}_count") and {key for key, _ in labels} == {*family.labels}:
                yield dict(labels)
