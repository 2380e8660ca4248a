"""Write to a running cluster, and reset its keys with `restore --as-new`."""

from __future__ import annotations

from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster


def put_back(cluster: Cluster, *options: object) -> Outcome:
    """Run `bkctl restore --as-new` on the cluster, from the newest backup in its repository."""
    repository = cluster.store_path(1).parent / "r"
    given = ("--pd", cluster.pd_address, "--storage", repository, "--progress", "none")
    return bkctl("restore", "--as-new", *given, *options)


def write(cluster: Cluster, pairs: dict[bytes, bytes | None]) -> None:
    """Commit puts, and deletes where a value is None."""
    for key, value in pairs.items():
        if value is None:
            cluster.delete(key)
        else:
            cluster.commit(key, cluster.now(), cluster.now(), value)
