"""Find and corrupt the files that describe a store."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.format.manifest import LiveFile, read_manifest


def manifest_of(store: Path) -> Path:
    return store / "db" / (store / "db" / "CURRENT").read_text().strip()


def files_of(store: Path, family: str) -> list[LiveFile]:
    manifest = manifest_of(store)
    state = read_manifest(manifest.read_bytes(), manifest)
    return [file for file in state.live_files if file.family == family]


def flip(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 0x55
    path.write_bytes(content)
