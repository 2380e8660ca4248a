"""Present the findings of `bkctl doctor` as text or as a JSON document."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import compose, format_ts
from bkctl.doctor.affected_tables import find_affected
from bkctl.doctor.stopping import Stopping
from bkctl.keys import KeySet
from bkctl.store.datadir.store_ident import API_NAMES
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.reports.lost_rows import known_tables, range_documents, row_lines
from bkctl.ui.reports.replicas import replica_failures, replica_lines, replicas_document
from bkctl.ui.reports.row_checks import (
    row_check_document,
    row_check_lines,
    row_failures,
    row_finding_counts,
)
from bkctl.ui.terminal.human import format_count, format_names
from bkctl.ui.terminal.keys import describe_ends
from bkctl.ui.terminal.shell import shell_command
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Diagnosis
    from bkctl.doctor.restart import PdAccess, PdRecovery, Restart, StoreRemoval
    from bkctl.doctor.store_check import StoreCheck
    from bkctl.doctor.trial import Trial
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.ui.terminal.output import Page

_MOST_LINES, _MOST_NAMES, _KEY_WIDTH = 10, 20, 60
_UNBOUNDED = "the first key", "the last key"
_NO_SCHEMAS = (
    "TiDB's table definitions (schemas) cannot be read, so TiDB cannot use the rescued rows. To "
    "get them as tables, run bkctl export with --schemas-from and an older backup"
)
_OUTCOMES = {
    0: "the backup is complete",
    7: "Regions without a quorum may lack recent writes",
    8: "the backup is partial",
}
_HEADINGS = {
    "lost": "Lost (cannot be read)",
    "uncertain": "Uncertain (saved, but rows may be missing, outdated or already deleted)",
    "uncovered": "Not on these stores",
}

_UNKNOWN_PD = ("http://PD_ADDRESS:2379",)


class Commands(Struct, frozen=True):
    """The `bkctl backup` and `bkctl export` commands that doctor recommends for saving the data.

    Each has the arguments after `bkctl`, or is None if that command is not recommended. With
    `stopping`, TiKV must be stopped first, for which `stop` is TiUP's command. `online` is the
    backup for a user who stops nothing. `for_outdated` is the command line that examines only the
    stores from before an unsafe recovery.
    """

    backup: Sequence[str] | None = None
    export: Sequence[str] | None = None
    stopping: Stopping | None = None
    stop: str | None = None
    online: Sequence[str] | None = None
    for_outdated: str | None = None


def _ranges(trial: Trial) -> dict[str, tuple[UncoveredKeys, ...]]:
    return {"lost": trial.lost, "uncertain": trial.uncertain, "uncovered": trial.uncovered}


def diagnosis_document(
    diagnosis: Diagnosis, commands: Commands, restart: Restart
) -> dict[str, object]:
    """Return the fields of `doctor --json` that describe the diagnosis."""
    trial, backup, export = diagnosis.trial, commands.backup, commands.export
    affected = {kind: find_affected(each, diagnosis) for kind, each in _ranges(trial).items()}
    regions = None
    if trial.regions is not None:
        regions = {
            "total": trial.regions,
            "with_quorum": trial.regions - len(trial.without_quorum),
            "without_quorum": trial.without_quorum,
        }
    return {
        "stores": [_store_document(store, diagnosis) for store in diagnosis.stores],
        "regions": regions,
        "replicas": trial.replicas and replicas_document(trial.replicas),
        "row_check": trial.rows and row_check_document(trial.rows),
        **{kind: range_documents(ranges) for kind, ranges in _ranges(trial).items()},
        "affected": {
            kind: {"tables": each.tables, "schemas": each.schemas}
            for kind, each in affected.items()
        },
        "share_at_risk": {kind: affected[kind].share for kind in ("lost", "uncertain")},
        "total_kvs": trial.outcome.total_kvs if backup and trial.outcome else 0,
        "notes": diagnosis.notes,
        "reason": diagnosis.reason or None,
        "command": backup and shell_command(backup),
        "arguments": backup,
        "expected_exit_code": diagnosis.expected_exit_code,
        "stop_first": commands.stopping and str(commands.stopping),
        "stop_command": commands.stop,
        "online_command": commands.online and shell_command(commands.online),
        "outdated_command": commands.for_outdated,
        "export_command": export and shell_command(export),
        "export_arguments": export,
        **restart_document(restart),
    }


def diagnosis_failures(diagnosis: Diagnosis) -> Iterator[Failure]:
    """Yield each problem that `bkctl doctor` found, for hook commands and metrics."""
    trial = diagnosis.trial
    for store in diagnosis.current:
        if store.error:
            yield Failure("corruption" if store.is_corrupt else "other", store.error)
        for message in (*store.damage, *store.repairs):
            yield Failure("corruption", f"{store.options.path}: {message}")
    if trial.replicas is not None:
        yield from replica_failures(trial.replicas)
    if trial.rows is not None:
        yield from row_failures(trial.rows)
    yield from (Failure("other", each) for each in trial.check_errors)


def diagnosis_finding_counts(diagnosis: Diagnosis) -> Iterator[tuple[str, int]]:
    """Yield (kind of check, number of problems) for each check that doctor ran, for metrics."""
    replicas = diagnosis.trial.replicas
    outvoted = set(() if replicas is None else replicas.damaged_stores.values())
    for store in diagnosis.current:
        messages = [each for each in (*store.damage, *store.repairs) if each not in outvoted]
        yield "files", len(messages) + bool(store.error and store.is_corrupt)
    if replicas is not None:
        yield "replicas", len(replicas.differences)
    yield from row_finding_counts(diagnosis.trial.rows)


def _store_document(store: StoreCheck, diagnosis: Diagnosis) -> dict[str, object]:
    ident = store.ident
    return {
        "path": str(store.options.path),
        "state": store.state,
        "store_id": (ident.store_id or None) if ident else None,
        "cluster_id": (ident.cluster_id or None) if ident else None,
        "api_version": API_NAMES[ident.api_version] if ident else None,
        "last_write": _last_write(store),
        "running": store.is_running,
        "replicas": store.replicas,
        "error": store.error or None,
        "damage": store.damage,
        "repairs": store.repairs,
        "needs_rebuild": store.needs_rebuild,
        "used": diagnosis.rescue is not None and store in diagnosis.rescue.stores,
    }


def _last_write(store: StoreCheck) -> str | None:
    return format_ts(compose(int(store.written_at) * 1000)) if store.written_at > 0 else None


def print_diagnosis(page: Page, diagnosis: Diagnosis, commands: Commands, restart: Restart) -> None:
    """Print the findings for each store and for the cluster, and then the command to run."""
    trial = diagnosis.trial
    for store in diagnosis.stores:
        _print_store(page, store)
    page.line("")
    if outdated := [each for each in diagnosis.stores if each.is_outdated]:
        _print_recovery(page, outdated, commands)
    if trial.regions is not None:
        line = f"Regions: {trial.regions - len(trial.without_quorum):,} with a quorum, "
        line += f"{len(trial.without_quorum):,} without"
        ids = format_names(list(map(str, trial.without_quorum)), _MOST_LINES)
        page.line(f"{line} ({ids})" if trial.without_quorum else line)
    for line in () if trial.replicas is None else replica_lines(trial.replicas):
        page.line(line)
    for number, line in enumerate(() if trial.rows is None else row_check_lines(trial.rows)):
        page.line(f"  {line}" if number else f"Tables: {line}")
    for kind, ranges in _ranges(trial).items():
        if ranges:
            _print_ranges(page, kind, ranges, diagnosis)
    for note in diagnosis.notes:
        page.line(f"Note: {note}.")
    if diagnosis.awaits_access:
        page.line(f"The check is incomplete, because a permission is missing: {diagnosis.reason}")
        return
    if commands.backup is None:
        page.line(f"Nothing can be saved with these stores and options: {diagnosis.reason}")
        return
    if verdict := _verdict(diagnosis):
        page.line(verdict)
    print_restart(page, restart)
    _print_commands(page, diagnosis, commands, commands.backup)


def _print_recovery(page: Page, outdated: Sequence[StoreCheck], commands: Commands) -> None:
    paths = format_names([str(each.options.path) for each in outdated], _MOST_NAMES)
    page.line(f"There was an unsafe recovery, which removed these stores from the cluster: {paths}")
    page.line(
        "Their data is outdated, so the rest of this report is about the other stores. They may "
        "still have writes that the recovery lost. To see what they have, run:"
    )
    page.line(f"  {commands.for_outdated}")
    page.line("")


def _print_commands(
    page: Page, diagnosis: Diagnosis, commands: Commands, backup: Sequence[str]
) -> None:
    trial = diagnosis.trial
    if commands.stopping is not None:
        page.line("")
        page.line(f"{commands.stopping}{':' if commands.stop else '.'}")
        if commands.stop:
            page.line(f"  {page.bold(commands.stop)}")
    if commands.online is not None and commands.stopping is None:
        page.line("")
        page.line("If the cluster serves your applications, run this. It resolves the locks:")
        page.line(f"  {shell_command(commands.online)}")
    elif commands.online is not None:
        page.line(
            "Most Regions still serve. To stop nothing, run this instead. It omits and lists the "
            "keys that unfinished transactions have locked, and then exits with code 8:"
        )
        page.line(f"  {shell_command(commands.online)}")
    if commands.export is not None:
        page.line("")
        page.line("To get the tables as SQL files instead of a backup, run:")
        page.line(f"  {shell_command(commands.export)}")
    assert trial.outcome is not None
    amount = (
        f"{format_count(trial.outcome.total_kvs, 'key')} ({format_size(trial.outcome.total_bytes)})"
    )
    outcome = _OUTCOMES[trial.exit_code]
    if trial.uncovered and not trial.exit_code:
        outcome = "the backup has only the keys on these stores"
    at_least = "at least " if trial.outcome.errors else ""
    page.line("")
    if diagnosis.expected_exit_code is None:
        page.line(f"If the locks end, or after TiKV is stopped, this saves {at_least}{amount}.")
        page.line(f"The exit code is then {trial.exit_code}: {outcome}.")
        page.line("If they remain, it waits for them, publishes nothing, and exits with code 4.")
    else:
        page.line(
            f"This command saves {at_least}{amount}. Expect exit code {trial.exit_code}: {outcome}."
        )
    page.line(f"  {page.bold(shell_command(backup))}")


def _verdict(diagnosis: Diagnosis) -> str:
    trial = diagnosis.trial
    if not diagnosis.is_well:
        return "No data is lost." if trial.is_complete and not trial.row_findings else ""
    if trial.row_findings:
        return "No store is damaged, but some tables are inconsistent. See what to do above."
    if trial.check_errors:
        return "The check is incomplete. It has found no damage so far."
    return "No damage was found."


def _print_store(page: Page, store: StoreCheck) -> None:
    page.line(f"{page.bold(str(store.options.path))}: {store.state}")
    if (ident := store.ident) is not None:
        who = f"store {ident.store_id} of cluster {ident.cluster_id}"
        page.line(
            f"  identity    {who if ident.store_id else 'unknown'}, "
            f"API {API_NAMES[ident.api_version]}, {format_count(store.replicas, 'replica')}"
        )
    running = "TiKV is running" if store.is_running else "TiKV is not running"
    page.line(f"  last write  {_last_write(store) or 'unknown'}; {running}")
    for label, messages in (
        ("error", (store.error,) if store.error else ()),
        ("damage", store.damage),
        ("repairable", store.repairs),
    ):
        for message in messages[:_MOST_LINES]:
            page.line(f"  {label:<10}  {message}")
        _print_rest(page, len(messages))


def _print_ranges(
    page: Page, kind: str, ranges: Sequence[UncoveredKeys], diagnosis: Diagnosis
) -> None:
    joined, affected = (
        KeySet.of(each.keys for each in ranges).ranges,
        find_affected(ranges, diagnosis),
    )
    heading = f"{_HEADINGS[kind]}: {format_count(len(joined), 'key range')}"
    if affected.share is not None and kind != "uncovered":
        heading += f", {_format_share(affected.share)} of the data"
    page.line(heading)
    for keys in joined[:_MOST_LINES]:
        start, end = describe_ends(keys.start_key, keys.end_key, _KEY_WIDTH, _UNBOUNDED)
        page.line(f"  from {start} to {end}")
    _print_rest(page, len(joined))
    if affected.tables:
        page.line(f"  tables: {format_names(list(map(private, affected.tables)), _MOST_NAMES)}")
    for line in row_lines(joined, known_tables()):
        page.line(f"  {line}")
    if affected.schemas and diagnosis.trial.names is not None:
        page.line(
            "  TiDB's table definitions are affected, so the list of tables may be incomplete"
        )
    elif affected.schemas:
        page.line(f"  {_NO_SCHEMAS}")


def _format_share(share: float) -> str:
    if share < 0.001:
        return "less than 0.1%"
    return f"about {share:.1%}" if share < 0.1 else f"about {share:.0%}"


def _print_rest(page: Page, count: int) -> None:
    if count > _MOST_LINES:
        page.line(f"  and {count - _MOST_LINES:,} more, which --json lists")


def restart_document(restart: Restart) -> dict[str, object]:
    """Return the fields `pd_recover` and `remove_store` of `bkctl doctor --json`."""
    pd, recovery, removal = restart.pd, restart.pd_recovery, restart.removal
    return {
        "pd_recover": recovery
        and {
            "cluster_id": recovery.cluster_id,
            "alloc_id": recovery.alloc_id,
            "highest_id": recovery.highest_id,
            "newest_commit_ts": recovery.newest_ts or None,
            "command": _recover_command(recovery, pd),
            "reset_ts_command": _reset_ts_command(recovery, pd) if recovery.reset_ts else None,
        },
        "remove_store": removal
        and {
            "store_id": removal.store_id,
            "path": str(removal.path),
            "needs_new_store": removal.needs_new_store,
            "command": _remove_command(removal, pd),
        },
    }


def print_restart(page: Page, restart: Restart) -> None:
    """Print the commands that get the cluster running again without a restore, if there are any.

    They remove a damaged store, or recover a PD that has lost its data.
    """
    pd = restart.pd
    if (removal := restart.removal) is not None:
        page.line("")
        page.line(
            f"No restore is needed: every Region has a quorum without store {removal.store_id} "
            f"({removal.path})."
        )
        add = "add an empty TiKV store, " if removal.needs_new_store else ""
        page.line(f"If TiKV fails there, leave it stopped, start the other stores, {add}and run:")
        page.line(f"  {_remove_command(removal, pd)}")
    if (recovery := restart.pd_recovery) is not None:
        page.line("")
        page.line(
            "Only if PD has lost its data: start an empty PD, run this, and restart PD "
            "(see docs/rescue.md):"
        )
        page.line(f"  {_recover_command(recovery, pd)}")
        if recovery.reset_ts:
            page.line(
                f"The newest commit, at {format_ts(recovery.newest_ts)}, is ahead of this host's "
                "clock. After PD's restart, and before TiKV starts, run:"
            )
            page.line(f"  {_reset_ts_command(recovery, pd)}")


def _recover_command(recovery: PdRecovery, pd: PdAccess) -> str:
    ids = "--cluster-id", str(recovery.cluster_id), "--alloc-id", str(recovery.alloc_id)
    endpoints = "--endpoints", ",".join(pd.urls or _UNKNOWN_PD)
    return shell_command([*endpoints, *_tls_options(pd), *ids], "pd-recover")


def _reset_ts_command(recovery: PdRecovery, pd: PdAccess) -> str:
    body = json.dumps({"tso": str(recovery.reset_ts), "force-use-larger": True})
    url = f"{(pd.urls or _UNKNOWN_PD)[0]}/pd/api/v1/admin/reset-ts"
    return shell_command([*_tls_options(pd), "--data", body, url], "curl")


def _remove_command(removal: StoreRemoval, pd: PdAccess) -> str:
    where = "--pd", ",".join(pd.urls or _UNKNOWN_PD), *_tls_options(pd)
    return shell_command([*where, "store", "delete", str(removal.store_id)], "pd-ctl")


def _tls_options(pd: PdAccess) -> Iterator[str]:
    for option in zip(("--cacert", "--cert", "--key"), pd.tls_files, strict=False):
        yield from option
