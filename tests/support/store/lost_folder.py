"""Move files to `lost/`, as RocksDB's repair does."""

from __future__ import annotations

import shutil
from pathlib import Path

from bkctl.codec.log import split_into_blocks
from bkctl.store.format.manifest_writer import without_files
from tests.support.store.damaged_manifests import files_of, manifest_of


def set_aside(root: Path, path: Path, *, keeps_manifest: bool) -> Path:
    """Move an SST file to `lost/`, and take it off the MANIFEST."""
    lost, manifest = path.parent / "lost", manifest_of(root)
    lost.mkdir()
    if keeps_manifest:
        shutil.copy(manifest, lost)
    files = [each for each in files_of(root, "write") if each.name == path.name]
    blocks = split_into_blocks(manifest.read_bytes())
    manifest.write_bytes(b"".join(without_files(blocks, manifest, files)))
    return path.rename(lost / path.name)
