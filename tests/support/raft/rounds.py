"""Simulate a cluster that stops at a random moment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from tests.cluster.simulator import Cluster
from tests.cluster.stores import Left, lose_power


@dataclass(frozen=True, slots=True)
class Round:
    """A simulated cluster after a power failure, and those of its stores that are available."""

    cluster: Cluster
    lefts: list[Left]


def play(seed: int, folder: Path) -> Round:
    """Simulate a random cluster history that ends in a power failure."""
    cluster = Cluster(seed)
    rng = cluster.rng
    cluster.run(rng.randint(200, 1000))
    lost = rng.choice((0, 0, 0, 1, 1, 1, 1, 2, 2, 3))
    count = max(1, len(cluster.stores) - lost)
    numbers = sorted(rng.sample(sorted(cluster.stores), count))
    return Round(
        cluster,
        [lose_power(cluster.stores[number], folder / str(number), rng) for number in numbers],
    )
