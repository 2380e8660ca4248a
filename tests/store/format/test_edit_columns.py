"""Applying a MANIFEST in chunks gives the same state, or error, as applying each record."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec.log import BLOCK_SIZE, write_records
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import BkctlError
from bkctl.store.format import manifest
from bkctl.store.format.manifest import VersionSet, read_manifest
from bkctl.store.snapshot import named_manifest
from bkctl.store.snapshot.named_manifest import FollowedManifest, NamedManifest


def numbers(*values: int) -> bytes:
    return b"".join(map(encode_uvarint, values))


def text(content: bytes) -> bytes:
    return numbers(len(content)) + content


def history(rng: random.Random, count: int) -> list[bytes]:
    """Return flushes, compactions, moves, ingestions, drops and WAL records of RocksDB 6 or 8."""
    edits = [numbers(2, 0, 3, 5, 4, 0), numbers(2, 5, 200, 1, 201) + text(b"write")]
    live: list[list[int]] = [[], []]
    number, sequence, is_old = 10, rng.choice([1, 1 << 50]), rng.random() < 0.3

    def new_file(family: int, file: int = 0, keep: int = 0) -> bytes:
        nonlocal number
        number += 1
        live[family].append(file or number)
        keys = (text(rng.randbytes(rng.choice([8, 44, 200]))) for _ in range(2))
        entry = numbers(103, rng.randrange(7), file or number, rng.getrandbits(30)) + b"".join(keys)
        entry += numbers(sequence - rng.randrange(3) // 2, sequence)
        if keep:
            entry += b"\3" + text(keep.to_bytes(8, "little"))
        for tag in rng.sample([5, 6, 7, 8, 12, 13], rng.randrange(6)):
            entry += bytes([tag]) + text(rng.randbytes(rng.choice([0, 5, 16, 130])))
        return entry + b"\1"

    for _ in range(count):
        family, kind = rng.randrange(2), rng.random()
        sequence += rng.randrange(1000)
        edit = numbers(9, 0, 3, number + 9, 4, sequence)
        if kind < 0.3 or len(live[family]) < 5:
            keep = rng.choice([0, number - 5])
            edit += numbers(2, number) + (numbers(10, keep) if keep and not is_old else b"")
            edit += new_file(family, keep=keep * is_old) if rng.random() < 0.9 else b""
        elif kind < 0.75:
            gone = [live[family].pop(rng.randrange(len(live[family]))) for _ in range(3)]
            edit += b"".join(numbers(6, 1, each) for each in gone)
            for _ in range(rng.choice([0, 1, 2, 3] * 50 + [600])):
                edit += new_file(family, gone.pop() if gone and rng.random() < 0.3 else 0)
        elif kind < 0.8:
            edit += new_file(family)
        elif kind < 0.9:
            size = numbers(2, rng.getrandbits(27)) if rng.random() < 0.7 else b""
            edit += numbers(8199) + text(numbers(number) + size + b"\1")
        else:
            edit += numbers(8200) + text(numbers(number - 8))
        edits.append(edit + (numbers(200, 1) if family else b""))
    return edits


def follow(path: Path):
    followed = FollowedManifest(
        lambda: NamedManifest(path.parent, None, path.name),
        VersionSet,
        named_manifest.os.pread,
        torn_tail_ok=False,
    )
    try:
        followed.advance()
    finally:
        followed.close()
    return followed.versions.state()


def outcome(read):
    try:
        return read()
    except BkctlError as e:
        return type(e), str(e)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(24))
def test_chunks_and_single_records_agree(tmp_path: Path, monkeypatch, seed: int) -> None:
    monkeypatch.setattr(named_manifest, "_CHUNK_SIZE", 2 * BLOCK_SIZE)
    rng = random.Random(seed)
    edits = history(rng, 900)
    if seed % 3:  # an invalid edit with a valid checksum
        at = rng.randrange(400, len(edits))
        edit = bytearray(edits[at])
        edit[rng.randrange(len(edit))] = rng.choice([0, 1, 3, 6, 0x42, 0xFF])
        edits[at] = bytes(edit if seed % 2 else edit[: rng.randrange(len(edit))])
    path = tmp_path / "MANIFEST-000001"
    path.write_bytes(b"".join(write_records(edits)))
    expected = outcome(lambda: read_manifest(path.read_bytes(), path))
    decode, decoded = manifest.decode_edit, []
    monkeypatch.setattr(manifest, "decode_edit", lambda r: decoded.append(r) or decode(r))
    assert outcome(lambda: follow(path)) == expected
    if not seed % 3:
        assert expected.live_files
        assert len(decoded) < len(edits) * 0.8
