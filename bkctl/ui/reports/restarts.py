"""Present the commands that start a cluster again without a restore, as text or as JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.ui.terminal.shell import shell_command

if TYPE_CHECKING:
    from bkctl.doctor.restart import PdAccess, PdRecovery, Restart, StoreRemoval
    from bkctl.ui.terminal.output import Page

_UNKNOWN_PD = ("http://PD_ADDRESS:2379",)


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
    """Print each remedy with its commands, after an empty line."""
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
            "(see docs/restart.md):"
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
