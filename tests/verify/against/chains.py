"""Builds backup chains to compare with a store that keeps receiving writes and running GC."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.backup_dir.report import Report
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.against.difference_counts import Differences
from bkctl.verify.level import Level
from bkctl.verify.result import Verification
from bkctl.verify.verifier import Verifier
from tests.support.open_store import KeptOpen
from tests.support.take_backup import Quiet, backup, whole


class Chain(KeptOpen):
    """A store that receives writes and runs GC, and a chain of backups of it."""

    def __init__(self, folder: Path, api_version: int = 0, **options: Any) -> None:
        self.folder, self.repository = folder / "store", folder / "repo"
        self.options = {"jobs": 1, **options}
        self.cipher: Cipher | None = options.get("cipher")
        self.api_version = api_version

    def commit(self, key: bytes, ts: int, value: bytes | None = b"v") -> None:
        if value is None:
            self.opened.must_prewrite_delete(key, key, ts - 1)
        else:
            self.opened.must_prewrite_put(key, value, key, ts - 1)
        self.opened.must_commit(key, ts - 1, ts)

    def collect(self, safe_point: int, *keys: bytes) -> None:
        for key in keys:
            self.opened.collect_garbage(key, safe_point)

    def back_up(self, name: str, end_ts: int, **options: Any) -> Report:
        given = {"incremental": True, "load_regions": whole, **self.options, **options}
        report = backup(self.store, self.repository, name=name, end_ts=end_ts, **given)
        assert report.status == "ok", report
        return report

    def verify(self, name: str, safe_point: int | None = None, **against: Any) -> Verification:
        given = {"load_regions": whole, "safe_point": lambda: safe_point, **against}
        spec = parse_storage(str(self.repository))
        with Verifier(spec, Level.SIZE, 1, self.cipher) as verifier:
            return verifier.verify(name, Quiet(), Against(SourceOptions(self.store), **given))

    def differences(self, name: str, safe_point: int | None = None, **against: Any) -> Differences:
        found = self.verify(name, safe_point, **against)
        assert not found.damages, found
        assert found.differences is not None
        return found.differences
