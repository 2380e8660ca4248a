"""A backup with an unusual table, and a cluster to restore it into."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.tidb.living import LivingTidb
from tests.tidb.made import (
    Json,
    name_of,
)
from tests.tidb.stores import opened


class Backup(NamedTuple):
    repository: Path
    models: dict[str, Json]


def foreign_key(name: str, version: int) -> Json:
    columns = {"cols": [name_of("id")], "ref_cols": [name_of("id")]}
    parent = {"ref_schema": name_of("shop"), "ref_table": name_of("plain")}
    return {"fk_name": name_of(name), "on_delete": 2, "version": version, **columns, **parent}


class Target(NamedTuple):
    """A stand-in cluster with a TiDB, and the backup to restore into it."""

    made: Backup
    cluster: Cluster
    tidb: LivingTidb
    sql: SqlServer

    def restore(self, *tables: str, options: tuple[str, ...] = (), code: int = 0) -> Outcome:
        filters = [word for each in tables for word in ("--filter", f"shop.{each}")]
        where = ("--pd", self.cluster.pd_address, "--tidb", self.sql.address)
        done = bkctl("restore", "--storage", self.made.repository, *where, *filters, *options)
        assert done.code == code, done.stderr + done.stdout
        return done

    def sent(self, text: str) -> list[str]:
        return [each for each in self.sql.statements if text in each]


@contextmanager
def target(
    made: Backup, directory: Path, version: str = "8.5.0", **models: Json | None
) -> Iterator[Target]:
    """Yield a fake cluster with a TiDB, into which the backup `made` can be restored.

    `models` overrides the TableInfo that TiDB creates, by table name; None rejects the table.
    """
    opened(directory / "store-1")[0].close()
    with Cluster(directory, stores=1, version=version) as cluster:
        tidb = LivingTidb(cluster, filter(None, (made.models | models).values()))
        with SqlServer(tidb.answer) as sql:
            yield Target(made, cluster, tidb, sql)
