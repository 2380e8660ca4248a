"""Tests that a locked key's old value is not backed up if the lock's outcome is
in a corrupt file.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from rocksdict import AccessType, BlockBasedOptions, Options, Rdict

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import split_versioned
from bkctl.sst.read.reader import FileReader, SstReader
from tests.support.console import bkctl
from tests.support.plain_readers import block_entries
from tests.support.real_stores import unpack
from tests.support.soak import some
from tests.support.system.sst_files import sst_files
from tests.tidb.stores import pairs_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

LOCKS = b"zz/lock/"
PRIMARY, SECONDARY = LOCKS + b"0030", LOCKS + b"0035"


def settle_files(db_dir: Path) -> None:
    """Flush all records to SST files, with a separate block for each write CF record.

    Write CF records before the key LOCKS are deleted, because a block for each would be slow.
    """

    def options() -> Options:
        table, made = BlockBasedOptions(), Options(raw_mode=True)
        table.set_block_size(1)
        made.set_block_based_table_factory(table)
        made.set_disable_auto_compactions(True)
        return made

    families = Rdict.list_cf(str(db_dir))
    db = Rdict(
        str(db_dir),
        options(),
        column_families={name: options() for name in families},
        access_type=AccessType.read_write(),
    )
    for name in families:
        db.get_column_family(name).flush(True)
    write = db.get_column_family("write")
    write.delete_range(b"z", b"z" + encode(LOCKS))
    write.compact_range(None, None)
    db.close()
    (db_dir / "rocksdict-config.json").unlink(missing_ok=True)


def damage_commits(db_dir: Path, raw_key: bytes) -> None:
    """Flip a bit in each block that holds a write record of a key."""
    for path in sst_files(db_dir, "write"):
        data = bytearray(path.read_bytes())
        with FileReader(path) as reader:
            for offset, keys, _ in block_entries(SstReader(reader, path.name, ingested=True), []):
                if any(split_versioned(key)[0] == raw_key for key in keys):
                    data[offset + 5] ^= 1
        path.write_bytes(data)


@pytest.mark.parametrize("options", some(("--wait-locks", "1s"), soak=((),)))
def test_a_locked_key_is_reported_as_lost_if_its_primary_is_lost(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    (store,) = unpack("one", tmp_path)
    settle_files(store / "db")
    repository = tmp_path / "repo"
    backup = [
        *("backup", "--db", store, "--region-map", "store", "--storage", repository),
        *("--start-key", LOCKS.hex(), "--resolve-locks", "--end-ts", 471200000000000000),
        *options,
    ]
    sound = bkctl(*backup, "--name", "sound")
    assert sound.code == 0, sound.stderr
    truth = dict(pairs_of(repository, "sound"))
    damage_commits(store / "db", PRIMARY)
    partial = bkctl(*backup, "--name", "x", "--skip-damaged", "--json")
    assert partial.code == 8, partial.stderr
    saved = dict(pairs_of(repository, "x-partial"))
    assert saved.items() <= truth.items()
    lost = [bytes.fromhex(each["start_key"]) for each in partial.document["lost"]]
    assert SECONDARY in truth
    assert SECONDARY in lost
