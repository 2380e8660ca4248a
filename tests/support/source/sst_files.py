"""List a store's SST files."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.format.manifest import read_manifest


def sst_files(store: Path, *families: str) -> list[Path]:
    """Return the SST files that the MANIFEST lists for `families`, or for all column families."""
    manifest = next(store.glob("MANIFEST-*"))
    live = read_manifest(manifest.read_bytes(), manifest).live_files
    return [store / file.name for file in live if not families or file.family in families]
