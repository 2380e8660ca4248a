"""Detects that a backup's TiDB metadata is newer than the cluster that it is restored into.

TiDB records the version of its system tables in the meta key BootstrapKey. It upgrades older ones
when it starts, but accepts newer ones without a check, although it does not support a downgrade.
The target cluster has no TiDB yet, so its TiKV release stands for the TiDB that will be started.

Source: `currentBootstrapVersion` and the ranges reserved for patches in TiDB's bootstrap.go.
"""

from __future__ import annotations

from bkctl.clients.release import Release
from bkctl.tidb.schema.meta_reader import Records
from bkctl.tidb.tablecodec import string_key

_BOOTSTRAP_KEY = string_key(b"BootstrapKey")
# The highest bootstrap version that each LTS series, or any release before it, can have.
_LAST_BOOTSTRAP_VERSIONS = (
    (Release(6, 5), 129),
    (Release(7, 1), 166),
    (Release(7, 5), 189),
    (Release(8, 1), 208),
    (Release(8, 5), 238),
)


def describe_downgrade(records: Records, release: Release | None) -> str:
    """Return a warning if `records` were written by a TiDB newer than `release`, or else ""."""
    stored = dict(records(_BOOTSTRAP_KEY, _BOOTSTRAP_KEY + b"\0")).get(_BOOTSTRAP_KEY, b"")
    if release is None or not stored.isdigit() or len(stored) > 19:
        return ""
    version = int(stored)
    if not any(release <= lts and version > last for lts, last in _LAST_BOOTSTRAP_VERSIONS):
        return ""
    return (
        f"the backup is from a TiDB newer than {release} (bootstrap version {version}), but the "
        f"cluster runs TiKV {release}, and TiDB does not support downgrades. Before you start "
        "TiDB, upgrade the cluster to the version of the backup's TiDB or later"
    )
