"""Notice at the first backup after an upgrade of the cluster that bkctl is too old for it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain

from msgspec.structs import replace

from bkctl.backup.request import BackupRequest
from bkctl.codec.text.json_text import loads
from bkctl.errors import ClusterError, CorruptionError, StorageError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.report_unknown import Unknown
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.base_chain import BaseChain
from bkctl.storage.base import Storage
from bkctl.tidb.schema.table_info_header import read_loader, read_name
from bkctl.tidb.tablecodec import SCHEMA_KEYS, SCHEMAS, SCHEMAS_END
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice, Notify, routine

_PD_SECONDS = 5.0


def with_unknown_features(
    report: Report,
    files: Sequence[BackupFile],
    storage: Storage,
    base: BaseChain | None,
    request: BackupRequest | None,
    notify: Notify,
) -> Report:
    """Return a finished backup's report with what bkctl does not know, and warn if that is new.

    Only the backup's own table definitions are read, unless its base has found unknown ones.
    """
    if storage.discards:
        return report
    before, cipher = (base and base.unknown) or Unknown(), request.cipher if request else None
    cipher = cipher or storage.meta_cipher
    own = [each for each in files if SCHEMA_KEYS.meets(each.keys)]
    is_archive = request is not None and request.storage.is_archive
    count, example = before.tables, ""
    if report.mode == "txn" and not is_archive and (cipher or not any(e.cipher_iv for e in own)):
        pairs: Iterable[tuple[bytes, bytes]] = ()
        try:
            if before.tables:
                from bkctl.confirm.chain import Draft, DraftChain

                whole = DraftChain(storage, Draft(report, own), base, cipher)
                batches = whole.pairs(SCHEMA_KEYS.span, whole.layers(SCHEMA_KEYS))
                pairs = chain.from_iterable(each for each, _, _ in batches)
            elif own:
                snapshot = BackupSnapshot(BackupDir(storage, report.name), own, cipher)
                pairs = snapshot.pairs(SCHEMAS, SCHEMAS_END)
            example = next(found := _unknown_tables(pairs, notify), "")
            count = bool(example) + sum(1 for _ in found)
        except (CorruptionError, StorageError, UsageError) as e:
            notify(routine(f"the table definitions were not checked for unknown features: {e}"))
    unknown = Unknown(_unknown_release(request), count)
    if unknown.release not in ("", before.release) or (count and not before.tables):
        notify(unknown.describe(example))
    return replace(report, unknown=None if unknown == Unknown() else unknown)


def _unknown_tables(pairs: Iterable[tuple[bytes, bytes]], notify: Notify) -> Iterator[str]:
    """Yield an example for each table with an unknown feature; warn of tables being loaded."""
    loading, first = 0, ""
    for key, value in pairs:
        if b"Table:" in key:
            if loader := read_loader(value):
                loading += 1
                values = {"table": ascii(read_name(value)), "loader": loader}
                first = first or str(Notice(Kind.UNFINISHED_LOAD, values))
            from bkctl.tidb.values.supported_features import unknown_features

            with suppress(ValueError):  # It is corrupt, or the key is not TiDB's.
                if isinstance(document := loads(value), dict) and (
                    own := unknown_features(document)
                ):
                    yield f", such as {private(ascii(read_name(value)))} with {own[0]}"
    if loading:
        others = f", as may {loading - 1:,} more" * (loading > 1)
        notify(f"{first}{others}; take another backup when the load has ended")


def _unknown_release(request: BackupRequest | None) -> str:
    """Return the cluster's release if PD names one of an unknown major version, or else ""."""
    if request is None or (cluster := request.cluster) is None:
        return ""
    from bkctl.clients.pd import PdClient
    from bkctl.clients.release import unknown_release

    with (
        suppress(ClusterError, UsageError),
        PdClient(cluster.pd, cluster.tls, seconds=_PD_SECONDS) as pd,
    ):
        return unknown_release(pd.stores())
    return ""
