"""Advises the user how to continue a failed or incomplete restore into a cluster."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from msgspec import Struct

from bkctl.clients.pd_http.store_states import describe_stores
from bkctl.errors import ClusterError
from bkctl.keys import ALL_KEYS
from bkctl.pitr.replay.backup import NAME_PREFIX as LOG_PREFIX
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestorePlan, RestoreRequest
from bkctl.security import Tls
from bkctl.store.datadir.store_ident import API_V2
from bkctl.user_data import private, unmarked
from bkctl.verdict.notice import Notify

_SILENT = ("Disconnected", "Down")
_SCHEMAS = ("--start-key", "6D", "--end-key", "6E")
SYSTEM_TABLES = ("--filter", "mysql.*")


class Commands(Struct, frozen=True):
    """Writes the commands that restore the same backup in another way."""

    request: ClusterRequest
    plan: RestorePlan

    def of(self, *options: str) -> str:
        """Return the command that restores this backup into this cluster with `options`."""
        selection = _selection(self.request.what, self.plan)
        words = (
            shlex.quote(each) if each == unmarked(each) else private(shlex.quote(unmarked(each)))
            for each in (*selection, *options)
        )
        return " ".join((self.request.command, *words))

    def in_steps(self) -> str:
        """Return the commands that restore the schemas, the system tables and the selection."""
        request, keys = self.request, self.request.what.keys
        steps = [[*_SCHEMAS]]
        tables = _filters(request.what.tables.texts if request.what.tables else ())
        if keys == ALL_KEYS.span:
            steps.append([*tables, *SYSTEM_TABLES, *["--into-nonempty"] * request.into_nonempty])
        else:
            # The range comes first, so that it may have system tables and is still checked.
            bounds = ("--start-key", keys.start_key), ("--end-key", keys.end_key)
            tables += (e for name, key in bounds if key for e in (name, private(key.hex().upper())))
            has_schemas = request.what.tables is None and keys.start_key < b"n"
            steps.append([*tables, *["--into-nonempty"] * (request.into_nonempty or has_schemas)])
            steps.append([*SYSTEM_TABLES, "--into-nonempty"])
        return " && ".join(self.of(*each) for each in steps)

    def instead(self) -> str:
        """Return the advice for a backup that cannot give TiDB its system tables."""
        what, chain = self.request.what, self.plan.chain
        can_fill = self.plan.losses.lost and not what.backup.storage.overlay
        fill = "take the lost keys from an older backup with --fill-from, or " if can_fill else ""
        if self.plan.loaded.backups[-1].meta.api_version == API_V2:  # --tidb does not support it.
            return f"{fill}restore a backup that has TiDB's schemas and the database mysql"
        rules = what.tables.texts if what.tables else ()
        if not rules and what.backup.storage.overlay:
            rules = chain[-2].facts.filter_rules
        command = self.of("--tidb", "HOST:4000", *_filters(rules))
        return f"{fill}start TiDB in a new cluster, and then run: {command}"


def _filters(rules: Iterable[str]) -> list[str]:
    return [word for rule in rules for word in ("--filter", private(rule))]


def selection_of(what: RestoreRequest, plan: RestorePlan) -> str:
    """Return `--name` and `--at` options that select this backup even after newer ones exist."""
    return " ".join(_selection(what, plan))


def _selection(what: RestoreRequest, plan: RestorePlan) -> list[str]:
    names = [each.name for each in plan.chain]
    if not what.backup.storage.overlay:
        return ["--name", names[-1]]
    # The last backup is a temporary one, of --log or --fill-from.
    at = ["--at", str(plan.end_ts)] if names[-1].startswith(LOG_PREFIX) else []
    return ["--name", names[-2], *at]


def how_to_resume(what: RestoreRequest, plan: RestorePlan) -> str:
    """Return the advice for continuing an unfinished restore."""
    return (
        f"repeat the command with --resume, and select the backup with {selection_of(what, plan)}"
    )


def warn_of_stopped_stores(
    pd: str, tls: Tls | None, warn: Notify, failure: BaseException | None = None
) -> None:
    """Print the remedy for stores that are down, before a restore or after its `failure`."""
    if failure is not None and not isinstance(failure, ClusterError):
        return
    # PD does not show whether a store that is being removed still runs.
    states = _SILENT if failure is None else (*_SILENT, "Offline")
    if stores := describe_stores(pd, tls, states):
        warn(
            f"{', '.join(stores)}, and a Region takes restored data only while all its replicas "
            "run. Start the store again. If it is lost, remove it (pd-ctl store delete ID), add "
            "a store if fewer remain than a Region has replicas, and wait until the lost store "
            "has no Regions"
        )
