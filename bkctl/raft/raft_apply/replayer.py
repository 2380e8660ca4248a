"""Replays a store's WAL and then its Raft log into a store snapshot, as TiKV does at startup.

Only the subprocess that this module starts loads RocksDB and the Raft log readers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from bkctl.keys import KeySet
from bkctl.process.host.heap import keep_memory
from bkctl.process.workers.helper import Helper, HelperDiedError
from bkctl.raft.raft_apply.requests import (
    ApplyLog,
    BorrowEntries,
    Finish,
    LendEntries,
    LoseLog,
    NeedsLog,
    NoteGap,
    PinLog,
    ReadLog,
    ReadLogAhead,
    ReadRecords,
    RecallGap,
    RenewPin,
    SettleGap,
    TellDamage,
    TellEnds,
)
from bkctl.raft.raft_log.locate import EnginePlace, RocksPlace, find_raft_log, raft_log_at
from bkctl.store.datadir.damage import DamageLog, UncertainKeys, region_data_keys
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.open_store import Replayer, SourceOptions
from bkctl.store.snapshot.probe_process import reader_death_error
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_copies import WalGap
from bkctl.store.snapshot.wal_replay import flush_logs

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.apply_process import ApplyHandler
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.raft_log.excerpt import Excerpt, LogEnd
    from bkctl.store.datadir.proof import Proof
    from bkctl.store.encryption.dictionary import AtRestPlace


class RaftReplayer(Replayer):
    """Replays a store's WAL and Raft log into its snapshot, and records each replica's status.

    - `place`: the Raft log's location, or None if the Raft log is absent or ignored.
    - `is_led`: whether the caller drives the replay step by step, in order to compare several
      stores. The caller then calls `read`, `apply` any number of times, and `finish`.
    """

    def __init__(
        self,
        options: SourceOptions,
        *,
        is_led: bool = False,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """Prepare a replay; `options` say how to read the Raft log, and optionally where."""
        self._options = options
        self._is_cancelled = is_cancelled
        self._helper = Helper(_make, "raft", is_cancelled)
        self._data_dir = Path()
        self._source = self._scratch = Path()
        self._at_rest: AtRestPlace | None = None
        self._pin: PinLog | None = None
        self._damage = DamageLog()
        self._gap: WalGap | None = None
        self._view: StoreSnapshot | None = None
        self._may_be_lost = False
        self._log_damage = ""
        self._proof = options.proof
        self._proved_ident: StoreIdent | None = None
        self.is_led = is_led
        self.folder = Path()
        self.warnings: list[str] = []
        self.place: EnginePlace | RocksPlace | None = None
        self.replica_statuses: tuple[ReplicaStatus, ...] = ()

    def start(self, layout: StoreLayout) -> None:
        """Locate the store's Raft log, and start the subprocess that will apply it.

        Raise SourceError if there are two Raft logs, or none at the specified location.
        """
        self._source = layout.db_dir
        self._at_rest = None if layout.at_rest is None else layout.at_rest.place
        self._data_dir = data_dir_of(layout.db_dir)
        if self._proof is not None:
            self._helper.start()
        elif self._options.raft_log is not RaftLogMode.IGNORE:
            raft_dir, salvages = self._options.raft_dir, self._options.salvages
            warn = self.warnings.append
            if raft_dir:
                self.place = raft_log_at(raft_dir, self._data_dir, salvages=salvages, warn=warn)
            elif not self._options.lacks_raft_log:
                self.place = find_raft_log(self._data_dir, salvages=salvages, warn=warn)
            self._may_be_lost = salvages and self.place is None
        if self.place is not None or self._may_be_lost:
            self._helper.start()

    def prepared(self, view: StoreSnapshot) -> None:
        if self.place is not None:
            self._pin_log(self.place, view, is_early=True)

    def captured(self, view: StoreSnapshot) -> None:
        if self._pin is not None:
            self._ask(RenewPin(self._pin))
        elif isinstance(self.place, EnginePlace) and not self._options.salvages:
            # A rescue decides later whether it can use the log of a stopped store.
            self._pin_log(self.place, view, is_early=False)
        if self._pin is not None:
            self._ask(ReadLogAhead(self._pin))

    def pinned(self, view: StoreSnapshot) -> None:
        self._damage, self._scratch = view.damage, view.folder
        if view.damage.has_lost_regions:
            # Without the applied indexes, it is unknown which entries the KV store already has.
            self.place, self._pin, self._may_be_lost = None, None, False
        self._may_be_lost &= "raft" in view.state.families
        self._view = view
        note = view.resume(repr((self.place, self._options.store_id)))
        if self.place is None:
            return
        if self._pin is None:
            self._pin_log(self.place, view, is_early=False)
        self._gap = next((each for each in view.damage.uncertain if isinstance(each, WalGap)), None)
        if self._gap is not None and note is not None:
            self._ask(RecallGap(note))
        elif self._gap is not None:
            self._ask(NoteGap(view.db_dir, self._source, self._gap.start))

    def _pin_log(
        self, place: EnginePlace | RocksPlace, view: StoreSnapshot, *, is_early: bool
    ) -> None:
        options = self._options
        self._pin = PinLog(
            place,
            view.folder,
            view.is_live,
            options.point_in_time,
            self._at_rest,
            options.salvages,
            view.reads,
            cache=view.cache,
        )
        self._ask(replace(self._pin, is_early=is_early))

    def log_ends(self) -> tuple[int, dict[int, LogEnd]]:
        """Read the Raft log, and return the store's ID and the end of each Region's log.

        Call this before `read`, and then `lend` and `borrow` (`bkctl.raft.lending`).
        """
        self._read(reports_replicas=False)
        store_id, ends = self._ask(TellEnds())
        return store_id, ends

    def lend(
        self, keep_from: Mapping[int, int], wanted: Mapping[int, LogEnd]
    ) -> Iterator[list[Excerpt]]:
        """Yield batches of this store's Raft entries that another store lacks.

        By Region ID, `wanted` says where the other store's log ends, and `keep_from` has the first
        Raft index that this or a later call needs.
        """
        if self._pin is not None:
            yield from self._replies(
                LendEntries(replace(self._pin, salvages=True), keep_from, wanted)
            )

    def borrow(self, lender: str, excerpts: list[Excerpt]) -> None:
        """Keep a batch of entries from the store named `lender` in a temporary file."""
        self._ask(BorrowEntries(lender, self._scratch, excerpts))

    def begin(self, folder: Path, *, has_wal: bool) -> bool:
        """Prepare to replay into the snapshot in `folder`; return whether to read a Raft log next.

        The result is True if the store has a Raft log, or if it is being salvaged and has lost its
        log. Otherwise, this replays the WAL, and nothing is left to do.
        """
        self.folder = folder
        if self.place is not None or self._proof is not None:
            return True
        if self._may_be_lost:
            self._ask(LoseLog(self._data_dir, self._at_rest))
            if self._ask(NeedsLog(self._read_request(reports_replicas=False))) == [True]:
                return True
            self.finish()
        elif has_wal:
            flush_logs(folder, self._source, self._is_cancelled)
            self._keep_replay()
        return False

    def has_work(self, view: StoreSnapshot) -> bool:
        return bool(view.has_wal or self.place or self._proof or self._may_be_lost)

    def replay(self, folder: Path, source: Path) -> None:
        if self.begin(folder, has_wal=True):
            if self._proof is None:
                self._read(reports_replicas=False)
            self.apply()
            self.finish()

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        """Replay the WAL, read the Raft log, and return the store's identity and replica statuses.

        Call this only after `begin` has returned True.
        """
        if self._proof is not None:
            return self._read_proved(self._proof)
        ident, *batches = self._read(reports_replicas=True)
        return ident, tuple(chain.from_iterable(batches))

    @property
    def lacks_proof(self) -> bool:
        """Whether the Raft log was skipped, and the proof misses a replica that may be read."""
        return self._proof is not None and any(each.lacks_proof for each in self.read()[1])

    def _read_proved(self, proof: Proof) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        from bkctl.raft.raft_apply.proved import mark_proved

        if self._proved_ident is None:
            ident, *batches = self._ask(
                ReadRecords(self._read_request(reports_replicas=True), self._at_rest)
            )
            if ident.cluster_id != proof.cluster_id:
                proof = replace(proof, targets=())
            self.replica_statuses = tuple(mark_proved(chain.from_iterable(batches), proof))
            self._proved_ident = ident
        return self._proved_ident, self.replica_statuses

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """Apply the Raft log to the store snapshot, and return each replica's status.

        `decided` names the Regions whose logs are applied to the end, even past the commit index.
        It maps each Region ID to the Region's conf_ver when its replicas were compared. A later
        membership change ends this special treatment.
        """
        if self._proof is not None:
            return self._read_proved(self._proof)[1]
        batches = self._ask(ApplyLog(self._options.raft_log, decided or {}))
        # If a Region is reported twice, the last status wins.
        found = {each.region_id: each for each in chain.from_iterable(batches)}
        self.replica_statuses = tuple(found.values())
        return self.replica_statuses

    def finish(self) -> None:
        """Flush all changes to SST files in the store snapshot, and stop the subprocess."""
        self._ask(Finish())
        self._helper.close()
        if self._options.salvages:
            for each in self.replica_statuses:
                if each.trouble and each.has_data:
                    keys = region_data_keys(each.start_key, each.end_key)
                    doubt = UncertainKeys(each.trouble, keys.start_key, keys.end_key)
                    self._damage.uncertain.append(doubt)
        if self._log_damage and not any(each.trouble for each in self.replica_statuses):
            self._damage.repairs.append(
                f"{self._log_damage}; the damage affects no Raft entry that is needed"
            )

    def close(self) -> None:
        self._helper.close()

    def _read(self, *, reports_replicas: bool) -> list[Any]:
        replies = self._ask(self._read_request(reports_replicas=reports_replicas))
        self._keep_replay()
        if self._options.salvages:
            self._log_damage, unfilled = self._ask(TellDamage())
            if self._gap is not None and unfilled is not None:
                self._narrow_gap(self._gap, unfilled)
                self._gap = None
        return replies

    def _keep_replay(self) -> None:
        """Keep the replayed WAL for the command's later snapshots, before any entry is applied."""
        if self._view is not None and self._view.can_keep_replay:
            self._view.keep_replay(b"" if self._gap is None else self._ask(SettleGap())[0])

    def _read_request(self, *, reports_replicas: bool) -> ReadLog:
        imports, options = self._data_dir / "import", self._options
        salvages, store_id = options.salvages, options.store_id
        return ReadLog(
            self.folder,
            self._source,
            imports,
            reports_replicas,
            salvages,
            store_id,
            options.borrows,
        )

    def _narrow_gap(self, gap: WalGap, unfilled: KeySet) -> None:
        """Update the damage report after the Raft log has restored writes that the WAL lost.

        `gap` marks all keys as uncertain. It is replaced with `unfilled`, the key ranges that could
        not be restored.
        """
        self._damage.uncertain.remove(gap)
        why = f"{gap.why}, and the store's Raft log cannot restore them for these keys"
        self._damage.uncertain += (
            UncertainKeys(why, keys.start_key, keys.end_key, has_lost_writes=True)
            for keys in unfilled.ranges
        )
        if not unfilled:
            self._damage.repairs.append(
                f"{gap.cause}; the missing writes were restored from the Raft log"
            )

    def _ask(self, request: object) -> list[Any]:
        return list(self._replies(request))

    def _replies(self, request: object) -> Iterator[Any]:
        try:
            yield from self._helper.ask(request)
        except HelperDiedError as e:
            if e.is_crash:
                raise reader_death_error(self._source, e) from None
            raise e.reader_error(
                f"{self._source}: the process that applies the Raft log exited unexpectedly: {e}"
            ) from None


def data_dir_of(db_dir: Path) -> Path:
    """Return the data directory of the store whose KV RocksDB is in `db_dir`."""
    return db_dir.parent if db_dir.name == "db" else db_dir


def _make() -> ApplyHandler:
    from bkctl.raft.raft_apply.apply_process import ApplyHandler

    keep_memory()
    return ApplyHandler()
