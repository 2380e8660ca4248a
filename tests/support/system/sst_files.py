"""List the SST files of a real store."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.format.manifest import read_manifest


def sst_files(db_dir: Path, family: str) -> list[Path]:
    manifest = db_dir / (db_dir / "CURRENT").read_text().strip()
    files = read_manifest(manifest.read_bytes(), manifest).live_files
    return [db_dir / file.name for file in files if file.family == family]
