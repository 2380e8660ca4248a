"""Write the single file from layers, each of which is a compressed part of one tar archive.

Concatenated gzip streams are one valid stream, so an unchanged layer is not compressed again.
"""

from __future__ import annotations

import gzip
import hashlib
import shutil
import tarfile
from collections.abc import Sequence
from pathlib import Path

from examples.rescue.pins import HERE

BLOCK = 4096
"""The unit in which file systems are assumed to allocate space."""


def _member(name: str, data: bytes, is_program: bool = False) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(data), 0o700 if is_program else 0o600
    return info.tobuf(tarfile.GNU_FORMAT) + data + bytes(-len(data) % tarfile.BLOCKSIZE)


def write_layer(tree: Path, layer: Path, level: int) -> None:
    """Write the files below `tree` to the new directory `layer`, without owners and times."""
    layer.mkdir()
    listing = []
    with gzip.GzipFile(layer / "tar.gz", "wb", level, mtime=0) as stream:
        for path in sorted(filter(Path.is_file, tree.rglob("*"))):
            name, data = str(path.relative_to(tree)), path.read_bytes()
            stream.write(_member(name, data, bool(path.stat().st_mode & 0o100)))
            listing.append(f"{len(data)} {name}\n")
    (layer / "files").write_text("".join(listing))


def _disk_space(listing: str) -> int:
    files = [line.split(" ", 1) for line in listing.splitlines()]
    folders = {folder for _, name in files for folder in Path(name).parents}
    sizes = [len(listing), *(int(size) for size, _ in files)]
    return BLOCK * (len(folders) + sum(-(-size // BLOCK) for size in sizes))


def write_file(
    layers: Sequence[Path], target: Path, *, version: str, machine: str, glibc_minor: int
) -> None:
    """Write the header and `layers` to `target`, which is replaced atomically."""
    header = (HERE / "header.sh").read_text()
    listing = "".join((layer / "files").read_text() for layer in layers)
    digest = hashlib.sha256()
    for layer in layers:
        digest.update((layer / "tar.gz").read_bytes())
    build = digest.hexdigest()[:16]
    fields = {
        "VERSION": version,
        "MACHINE": machine,
        "GLIBC": f"2.{glibc_minor}",
        "GLIBC_MINOR": glibc_minor,
        "SIZE": _disk_space(listing),
        "BUILD": build,
    }
    for name, value in fields.items():
        header = header.replace(f"@{name}@", str(value))
    header = header.replace("@OFFSET@", str(len(header.encode()) + 1).ljust(len("@OFFSET@")))
    end = _member("files", f"{listing}{build}\n".encode()) + bytes(2 * tarfile.BLOCKSIZE)
    partial = target.with_name(f".{target.name}")
    with partial.open("wb") as file:
        file.write(header.encode())
        for layer in layers:
            with (layer / "tar.gz").open("rb") as part:
                shutil.copyfileobj(part, file)
        file.write(gzip.compress(end, mtime=0))
    partial.chmod(0o755)
    partial.replace(target)
