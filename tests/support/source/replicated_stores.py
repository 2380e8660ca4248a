"""Build stores with the same Regions, and corrupt their files."""

from __future__ import annotations

from pathlib import Path

from rocksdict import BlockBasedOptions, Options, Rdict

from bkctl.mvcc.format.keys import split_versioned, versioned_key
from bkctl.sst.read.reader import FileReader, SstReader
from tests.cluster.stores import FAMILIES
from tests.support.plain_readers import block_entries
from tests.support.raft.replicas import VOTERS, left_of, region_of
from tests.support.system.sst_files import sst_files

KEYS = [b"k%02d" % number for number in range(20)]
ROWS = {key: b"value of " + key for key in KEYS}
END_TS = 1000


def make_stores(
    folder: Path, *extra: dict[tuple[str, bytes], bytes], logs=([(6, None)],) * 3
) -> list[Path]:
    """Create three replicas of ROWS, with a block for each record and `extra` records by store.

    `logs` has the committed Raft entries of each store, from index 6 on.
    """
    table, options = BlockBasedOptions(), Options(raw_mode=True)
    table.set_block_size(1)
    options.set_block_based_table_factory(table)
    options.create_missing_column_families(True)
    for number in (1, 2, 3):
        log = logs[number - 1]
        left = left_of(folder / "stores", number, region_of(*VOTERS), log, commit=5 + len(log))
        records = dict(left.records)
        for key, value in ROWS.items():
            records["write", versioned_key(key, 20)] = b"P\x0a"
            records["default", versioned_key(key, 10)] = value
        records |= extra[number - 1] if number <= len(extra) else {}
        path = left.folder / "db"
        db = Rdict(str(path), options, column_families=dict.fromkeys(FAMILIES, options))
        for name in FAMILIES:
            family = db.get_column_family(name)
            for (own, key), value in records.items():
                if own == name:
                    family[key] = value
            family.flush(True)
            del family
        db.close()
        (path / "rocksdict-config.json").unlink()
    return sorted((folder / "stores").iterdir())


def corrupt(store: Path, family: str, raw_key: bytes) -> Path:
    """Flip a bit in the block that holds a key's record, and return the file."""
    (path,) = sst_files(store / "db", family)
    data = bytearray(path.read_bytes())
    with FileReader(path) as reader:
        for offset, keys, _ in block_entries(SstReader(reader, path.name, ingested=True), []):
            if keys[0][:1] == b"z" and split_versioned(keys[0])[0] == raw_key:
                data[offset + 5] ^= 1
    path.write_bytes(data)
    return path
