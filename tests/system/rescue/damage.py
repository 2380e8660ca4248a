"""Choose random damage to the files of stores, and inflict it."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path, PurePath
from random import Random

from msgspec import Struct

_PAGE = 4096
_KINDS = {
    "db/titandb/CURRENT": "titan-current",
    "db/titandb/MANIFEST-*": "titan-manifest",
    "db/titandb/*.blob": "blob",
    "db/CURRENT": "current",
    "db/MANIFEST-*": "manifest",
    "db/OPTIONS-*": "options",
    "db/IDENTITY": "identity",
    "db/*.log": "wal-older",
    "db/*.sst": "sst-unlisted",
    "raft-engine/*.raftlog": "raft-log",
    "raft-engine/*.rewrite": "raft-rewrite",
    "file.dict": "file-dict",
    "key.dict": "key-dict",
    "last_tikv.toml": "config",
}
_RARE = {"config", "identity", "key-dict", "options", "other", "raft-rewrite", "titan-current"}
"""Kinds with few ways to fail. They are chosen a third as often as the others."""


class Damage(Struct, frozen=True):
    """One change to one file.

    `how` is delete, truncate (to `offset`), zero (`length` bytes from `offset`) or flip (each pair
    in `flips` is an offset and the bits to invert there). With delete-all, the other files in its
    directory are deleted too.
    """

    file: str
    kind: str
    how: str
    offset: int = 0
    length: int = 0
    flips: tuple[tuple[int, int], ...] = ()

    @property
    def store(self) -> str:
        return PurePath(self.file).parts[0]


def files_by_kind(root: Path, families: Mapping[str, str]) -> dict[str, list[str]]:
    """Group all files of the stores in `root`. `families` has the column family of each SST."""
    kinds = defaultdict(list)
    for path in sorted(path for path in root.rglob("*") if path.is_file()):
        name = str(path.relative_to(root))
        kind = next((kind for pattern, kind in _KINDS.items() if path.match(pattern)), "other")
        if name in families:
            kind = f"sst-{families[name]}"
        elif kind == "wal-older" and path == max(path.parent.glob("*.log")):
            kind = "wal-newest"
        kinds[kind].append(name)
    return dict(kinds)


def choose(random: Random, root: Path, kinds: Mapping[str, list[str]]) -> list[Damage]:
    """Choose damage to one to three files: first the kind of file, then the file."""
    names = sorted(kinds)
    weights = [1 if name in _RARE else 3 for name in names]
    count = random.choice((1, 1, 2, 3))
    chosen: dict[str, Damage] = {}
    while len(chosen) < count:
        (kind,) = random.choices(names, weights)
        file = random.choice(kinds[kind])
        chosen[file] = _damage_to(random, file, kind, (root / file).read_bytes())
    damages = list(chosen.values())
    # This comes last, because it can delete the files of the others.
    if damages[-1].kind == "raft-log" and random.random() < 0.4:
        damages[-1] = Damage(damages[-1].file, "raft-log", "delete-all")
    return damages


def _damage_to(random: Random, file: str, kind: str, content: bytes) -> Damage:
    # Logs are allocated ahead, and damage to their unused end would test little.
    used = len(content.rstrip(b"\0"))
    how = random.choice(("delete", "truncate", "zero", "flip")) if used else "delete"
    if how == "delete":
        return Damage(file, kind, how)

    def position() -> int:
        # Headers, footers and the newest records are small, but matter most.
        edge = random.randrange(min(used, random.choice((64, _PAGE))))
        return random.choices((random.randrange(used), edge, used - 1 - edge), (4, 1, 1))[0]

    if how == "flip":
        offsets = sorted({position() for _ in range(random.choice((1, 1, 2, 8)))})
        return Damage(file, kind, how, flips=tuple((at, random.randint(1, 255)) for at in offsets))
    if how == "truncate":
        return Damage(file, kind, how, 0 if random.random() < 0.15 else position())
    length = random.choice((16, 512, _PAGE, _PAGE, 16 * _PAGE, len(content)))
    offset = position() // length * length
    return Damage(file, kind, how, offset, min(length, len(content) - offset))


def inflict(damage: Damage, root: Path) -> None:
    """Replace the file with a damaged one of the same age; its other hard links stay intact."""
    path = root / damage.file
    if damage.how == "delete-all":
        for each in list(path.parent.iterdir()):
            each.unlink()
        return
    status, content = path.stat(), bytearray(path.read_bytes())
    path.unlink()
    if damage.how == "delete":
        return
    if damage.how == "truncate":
        del content[damage.offset :]
    content[damage.offset : damage.offset + damage.length] = bytes(damage.length)
    for offset, bits in damage.flips:
        content[offset] ^= bits
    path.write_bytes(content)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
