"""Intact files in a format that bkctl does not read are refused by name, not called corrupt."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from rocksdict import BlockBasedOptions, Options, Rdict

from bkctl.codec.log import write_records
from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import SourceError
from bkctl.sst.format.checksums import ChecksumType, context_modifier, stored_checksum
from bkctl.sst.format.footer import FOOTER_SIZE
from bkctl.store.datadir.store_ident import parse_store_ident
from bkctl.store.format.manifest import read_manifest
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.wal_replay import flush_logs_in_process
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.manifest import read_titan_manifest
from bkctl.store.titan.stored import StoredValues

PATH = Path("MANIFEST-000001")


def log(*numbers: int) -> bytes:
    return b"".join(write_records([b"".join(map(encode_uvarint, numbers))]))


def make_store(path: Path) -> Path:
    """Create a store with one SST file of format 6, and return that file."""
    options, table = Options(raw_mode=True), BlockBasedOptions()
    table.set_format_version(6)
    options.set_block_based_table_factory(table)
    db = Rdict(str(path), options)
    db[b"zk"] = b"v"
    db.flush()
    db.close()
    return next(path.glob("*.sst"))


@pytest.mark.parametrize(
    ("edit", "named"),
    [
        (log(500, 1), "version edit with tag 500"),
        (log(8196, 5, 3, 1), "WAL entry with field 3"),
        (log(103, 0, 7, 100, 0, 0, 1, 1, 66, 0, 1), "file entry with field 66"),
    ],
)
def test_a_newer_manifest_is_refused(edit: bytes, named: str) -> None:
    with pytest.raises(SourceError, match=f"^{PATH}: unsupported MANIFEST {named}: bkctl reads"):
        read_manifest(edit, PATH)


def test_a_newer_titan_manifest_is_refused() -> None:
    with pytest.raises(SourceError, match=f"^{PATH}: unsupported version edit with tag 99"):
        read_titan_manifest([log(1, 9, 99)], PATH)


def test_a_newer_api_version_is_refused() -> None:
    with pytest.raises(SourceError, match="unknown API version 3"):
        parse_store_ident(b"\x18\3", PATH)


@pytest.mark.parametrize("salvages", [False, True])
def test_a_newer_sst_format_is_refused(tmp_path: Path, salvages: bool) -> None:
    sst = make_store(tmp_path / "db")
    content = sst.read_bytes()
    body, footer = content[:-FOOTER_SIZE], bytearray(content[-FOOTER_SIZE:])
    footer[-12], footer[5:9] = 99, bytes(4)
    checksum = stored_checksum(ChecksumType(footer[0]), bytes(footer))
    checksum += context_modifier(int.from_bytes(footer[9:13], "little"), len(body))
    footer[5:9] = (checksum & 0xFFFFFFFF).to_bytes(4, "little")
    sst.write_bytes(body + footer)
    with pytest.raises(SourceError, match=f"{sst.name}.*unsupported SST format version 99"):
        Source(SourceOptions(sst.parent, salvages=salvages))


def test_a_merge_record_in_the_wal_is_refused(tmp_path: Path) -> None:
    db_dir = make_store(tmp_path / "db").parent
    batch = (2).to_bytes(8, "little") + b"\1\0\0\0" + b"\2\2zk\1v"
    max(db_dir.glob("*.log")).write_bytes(b"".join(write_records([batch])))
    with pytest.raises(SourceError, match="gc-merge-rewrite"):
        flush_logs_in_process(db_dir, db_dir)


def test_a_titan_deletion_marker_is_refused(tmp_path: Path) -> None:
    marker = StoredValues(ByteStrings.of([b"\1\0\0\0"]), np.array([True]))
    with pytest.raises(SourceError, match="gc-merge-rewrite"):
        Blobs(tmp_path, tmp_path).resolve(ByteStrings.of([b"zk"]), marker)
