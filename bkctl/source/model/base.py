"""Describe the earlier backup since which the changes are read."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.backup_dir.recovery_point import NOT_COMPLETE, RecoveryPoints
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.store.format.ingest_history import StoreMark

if TYPE_CHECKING:
    from bkctl.repository.read.base_chain import BaseChain


class BaseBackup(Struct, frozen=True):
    """The earlier backup (the base) that an incremental backup continues from.

    - `start_ts`: the base's end timestamp, at which the new backup starts.
    - `name`: the base's name, or empty if there is no base.
    - `note`: an explanation of the choice, for the user.
    - `covered_keys`: the user keys that the base contains.
    - `through`: for those keys, the timestamps up to which the base has no missing writes.
    - `chain`: the base and the backups that it depends on.
    - `sums`: digests of the data in the base's key ranges.
    - `contents`: the corresponding digests for RawKV data without timestamps.
    - `reached`: if there is no base, a timestamp that the cluster is known to have passed.
    - `sha256`: the hash of the base's backupmeta.
    - `warnings`: the problems of the repository that the choice has found.
    """

    start_ts: int
    name: str
    note: str
    covered_keys: KeySet = ALL_KEYS
    through: RecoveryPoints = NOT_COMPLETE
    chain: BaseChain | None = None
    lineages: tuple[StoreLineage, ...] = ()
    sums: tuple[ContentDigest, ...] = ()
    contents: tuple[ContentDigest, ...] = ()
    reached: int = 0
    sha256: bytes = b""
    warnings: tuple[str, ...] = ()

    @property
    def mark(self) -> tuple[int, StoreMark] | None:
        """The ID and MANIFEST position of the store that the base backup read.

        It is None unless that backup read exactly one store.
        """
        stores = () if self.chain is None else self.chain.last.lineages
        return (stores[0].store_id, StoreMark.of(stores[0].lineage)) if len(stores) == 1 else None


NO_BASE = BaseBackup(0, "", "")
