"""The four targets of `bkctl restore`.

Each has `check`, which raises the errors that depend on neither the backup nor the log, and `run`.
A cluster also has `check_preview`, which runs the restore's own checks before a log is downloaded.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.commands.restore.flashback_report import tell_of_flashbacks
from bkctl.commands.restore.options import RestoreOptions
from bkctl.commands.restore.reset import check_reset_options, reset_cluster
from bkctl.commands.restore.to_cluster import into_cluster
from bkctl.commands.restore.to_directory import into_directory
from bkctl.commands.restore.to_tidb import check_table_options, into_tidb
from bkctl.commands.runtime.drop_summary import dropped_ids
from bkctl.tidb.rewrite.rename_rules import Renames
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.clients.sql import SqlServer
    from bkctl.restore.cluster.request import ClusterRequest
    from bkctl.restore.plan import RestoreRequest
    from bkctl.restore.tidb.model import TablesRequest

type Target = Directory | EmptyCluster | Tables | Reset
type EmptyIndexes = frozenset[tuple[int, int]]


class Directory(Struct, frozen=True):
    """A RocksDB directory (--to)."""

    options: RestoreOptions

    def check(self, what: RestoreRequest) -> None:
        """Raise UsageError if the directory cannot be used."""
        from bkctl.restore.directory.run import checked_target

        checked_target(what)

    def run(self, what: RestoreRequest) -> None:
        """Restore, and print the result."""
        own = self.options
        into_directory(what, own.progress, own.output.json, dry_run=own.dry_run)


class _Cluster(Struct, frozen=True):
    """A running cluster. `into` takes its backup from the argument of each method."""

    options: RestoreOptions
    into: ClusterRequest

    def check(self, what: RestoreRequest) -> None:
        """Warn of blocked stores. Only the first check does, and those of a replay are silent."""
        from bkctl.clients.health.blocked_stores import check_stores
        from bkctl.clients.pd import PdClient

        with PdClient(self.into.pd, self.into.tls) as pd:
            check_stores(pd, partial(log.warning, "cluster"))


class EmptyCluster(_Cluster, frozen=True):
    """A cluster that gets the keys as they are (--pd)."""

    def check_preview(self, what: RestoreRequest, empty_indexes: EmptyIndexes) -> None:
        """Raise UsageError if the cluster cannot take the keys."""
        from bkctl.restore.cluster.run import check_cluster

        check_cluster(replace(self.into, what=what), dry_run=self.options.dry_run)

    def run(self, what: RestoreRequest) -> None:
        """Restore, and print the result."""
        own, into = self.options, replace(self.into, what=what)
        into_cluster(into, own.progress, own.output.json, dry_run=own.dry_run)


class Reset(_Cluster, frozen=True):
    """A cluster whose keys are written again, with a new commit timestamp (--as-new)."""

    def check(self, what: RestoreRequest) -> None:
        """Raise UsageError for an option that does not fit."""
        check_reset_options(self.into)
        super().check(what)

    def check_preview(self, what: RestoreRequest, empty_indexes: EmptyIndexes) -> None:
        """Raise UsageError if the keys cannot be reset."""
        from bkctl.restore.reset.run import check_reset

        check_reset(replace(self.into, what=what))

    def run(self, what: RestoreRequest) -> None:
        """Reset the keys, and print the result."""
        own, into = self.options, replace(self.into, what=what)
        reset_cluster(into, own.progress, own.output.json, dry_run=own.dry_run)


class Tables(_Cluster, frozen=True):
    """New tables in a TiDB (--tidb), which rebuilds the `empty_indexes`.

    `then` restores the accounts after the tables, and returns their JSON fields.
    """

    server: SqlServer
    empty_indexes: EmptyIndexes = frozenset()
    then: Callable[[], dict[str, object]] | None = None

    def _request(self, what: RestoreRequest, empty_indexes: EmptyIndexes) -> TablesRequest:
        from bkctl.restore.tidb.model import TablesRequest

        into, tidb = replace(self.into, what=what), self.options.tidb
        check_table_options(into)
        renames = Renames.parse(tidb.rename or ())
        tables = TablesRequest(into, self.server, renames, empty_indexes, tell_of_flashbacks)
        return replace(tables, replaces=bool(tidb.replace), dropped_ids=dropped_ids())

    def check(self, what: RestoreRequest) -> None:
        """Raise UsageError for an option that does not fit, or SqlError if the login fails."""
        from bkctl.clients.sql import SqlClient

        self._request(what, self.empty_indexes)
        SqlClient(self.server).close()  # It logs in.
        super().check(what)

    def check_preview(self, what: RestoreRequest, empty_indexes: EmptyIndexes) -> None:
        """Raise UsageError if the tables cannot be created."""
        from bkctl.restore.tidb.run import check_tables

        check_tables(self._request(what, empty_indexes), dry_run=self.options.dry_run)

    def run(self, what: RestoreRequest) -> None:
        """Restore, and print the result."""
        own = self.options
        tables = replace(self._request(what, self.empty_indexes), has_accounts=bool(self.then))
        if own.log_backup.log_url is not None:  # The preview has named the flashbacks.
            tables = replace(tables, on_flashbacks=None, log=own.log_backup.spec())
        into_tidb(tables, own.progress, own.output.json, dry_run=own.dry_run, then=self.then)
