"""Turns TTL off in restored table definitions, so that a starting TiDB deletes no restored row.

TiDB starts a TTL job, and takes over a job or task that was running at the backup, only for a table
whose definition has TTL enabled. It checks that again for each DELETE. The rows of its job tables
can therefore stay. Source: TiDB's pkg/ttl/cache/infoschema.go and pkg/ttl/ttlworker.

No DDL job is needed, because TiDB loads all definitions when it starts. The new ones are committed
at the backup's timestamp plus 1. A read at that timestamp then still matches the backup, and they
hide no change of a later backup that is restored into the same cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from bkctl.clients.pd import PdClient
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.checks.preflight import Layout, Reader
from bkctl.restore.cluster.checks.table_id_guard import read_next_global_id
from bkctl.restore.cluster.for_tidb.pd_settings import Setting, SettingKind, SettingStatus
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.settings.ttl_tables import TtlTable, read_ttl_tables
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

_KEYSPACES = KeyRange(b"x", b"y")
_PREFIX_SIZE = 4

_Pairs = Iterator[tuple[bytes, bytes]]


class TtlSwitch:
    """Finds the tables with TTL among the restored definitions, and turns their TTL off.

    `problems` has a warning for the tables whose TTL may stay on against the request.
    """

    def __init__(
        self,
        request: ClusterRequest,
        chain: ChainReader,
        restored: KeySet,
        layout: Layout,
        pd: PdClient,
    ) -> None:
        self._request, self._layout, self._pd = request, layout, pd
        self._tables: dict[bytes, list[TtlTable]] = {}  # By the key prefix of their TiDB.
        self.problems: list[str] = []
        try:
            for prefix in _prefixes(chain, restored, layout):
                if restored.meets(_schemas(prefix)):
                    self._find(chain, restored, prefix)
        except CorruptionError as e:
            self._warn(f"cannot find all tables with a TTL: {e}")

    def _find(self, chain: ChainReader, restored: KeySet, prefix: bytes) -> None:
        found = read_ttl_tables(partial(_without_prefix, chain, prefix), self._warn)
        placed = (replace(each, meta_key=prefix + each.meta_key) for each in found)
        if not (tables := [each for each in placed if each.meta_key in restored]):
            return
        # Outside of keyspaces, `TableIds` refuses a cluster in which TiDB has run.
        now = Reader(self._layout, self._pd, self._pd.tso())
        if prefix and self._request.into_nonempty and read_next_global_id(now, prefix):
            self._warn(f"TTL is not changed in {_name(prefix)}, where a TiDB may be running")
        else:
            self._tables[prefix] = sorted(tables, key=lambda each: each.meta_key)

    def _warn(self, problem: str) -> None:
        if self._request.disable_ttl:
            self.problems.append(
                f"{problem}. TTL jobs may delete restored rows; to stop them, run SET GLOBAL "
                "tidb_ttl_job_enable = OFF as early as possible"
            )

    @property
    def edited(self) -> KeySet:
        """The key ranges in which `apply` may write."""
        return KeySet.of(map(_schemas, self._tables))

    def settings(self) -> Iterator[Setting]:
        """Yield the state in which the restore leaves each table's TTL."""
        for prefix, tables in self._tables.items():
            where = f"in {_name(prefix)}" if prefix else ""
            for table in tables:
                setting = Setting(SettingKind.TTL, table.name, SettingStatus.ENABLED, where)
                if self._request.disable_ttl:
                    sql = table.enable_statements
                    setting = replace(setting, status=SettingStatus.DISABLED, sql=sql)
                yield setting

    def apply(self, end_ts: int, loader: Loader, folder: Path) -> None:
        """Write the definitions after the load of a backup up to `end_ts`; this can be repeated."""
        for prefix, tables in self._tables.items():
            # What an earlier restore wrote would differ from this backup, or ignore --keep-ttl.
            earlier = self._already_off(prefix, tables, end_ts + 1)
            as_backed_up = [(each.meta_key, each.enabled) for each in earlier]
            loader.load_pairs(as_backed_up, end_ts, folder)
            off = ((each.meta_key, each.disabled) for each in tables)
            loader.load_pairs(
                off if self._request.disable_ttl else as_backed_up, end_ts + 1, folder
            )

    def _already_off(self, prefix: bytes, tables: list[TtlTable], ts: int) -> list[TtlTable]:
        if not (self._request.into_nonempty or self._request.resume):
            return []
        by_key, keys = {each.meta_key: each for each in tables}, _schemas(prefix)
        pairs = Reader(self._layout, self._pd, ts).pairs(keys.start_key, keys.end_key)
        return [by_key[k] for k, value in pairs if k in by_key and value == by_key[k].disabled]


def _prefixes(chain: ChainReader, restored: KeySet, layout: Layout) -> Iterator[bytes]:
    """Yield the key prefixes under which a TiDB may have run: none, and each restored keyspace."""
    if layout.is_raw:
        return
    yield b""
    if layout.api_version != API_V2 or not (keys := restored.within(_KEYSPACES)):
        return
    start, end = keys.span.start_key, keys.span.end_key
    while start < end and (pair := next(chain.pairs(start, end), None)):
        yield (prefix := pair[0][:_PREFIX_SIZE].ljust(_PREFIX_SIZE, b"\0"))
        start = (int.from_bytes(prefix, "big") + 1).to_bytes(_PREFIX_SIZE, "big")


def _without_prefix(chain: ChainReader, prefix: bytes, start: bytes, end: bytes) -> _Pairs:
    return ((k[len(prefix) :], value) for k, value in chain.pairs(prefix + start, prefix + end))


def _schemas(prefix: bytes) -> KeyRange:
    return KeyRange(prefix + SCHEMAS, prefix + SCHEMAS_END)


def _name(prefix: bytes) -> str:
    return f"keyspace {int.from_bytes(prefix[1:], 'big')}"
