"""A range that no reader supports in one store is read from another replica."""

import pytest

from bkctl.mvcc.format.keys import versioned_key
from examples.tikv_store import _Change
from tests.store.titan.titan_store import TitanStore
from tests.support.console import bkctl
from tests.support.raft.replicas import VOTERS, left_of, region_of
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough

ROWS = {b"k%02d" % number: bytes([number]) * 300 for number in range(20)}


def back_up(folder, unsupported, *options):
    """Back up three Titan stores, of which those in `unsupported` have a range deletion."""
    for number in (1, 2, 3):
        left = left_of(folder / "stores", number, region_of(*VOTERS), [(6, None)], commit=6)
        with TitanStore(left.folder / "db") as store:
            store._write(*(_Change(*key, value) for key, value in left.records.items()))
            for key, value in ROWS.items():
                store._write(
                    _Change("write", versioned_key(key, 20), b"P\x0a"),
                    _Change("default", versioned_key(key, 10), value),
                )
            if number in unsupported:
                store.delete_range("default", b"z0", b"z1")
    where = "--db", folder / "stores/*", "--storage", folder / "r", "--name", "b"
    return bkctl("backup", *where, "--end-ts", 1000, "--jobs", 1, *options)


@pytest.mark.parametrize("options", [(), ("--skip-damaged",)])
@pytest.mark.parametrize("unsupported", [{1, 2}, {1, 3}, {2, 3}])
def test_one_supported_replica_suffices(tmp_path, unsupported, options):
    done = back_up(tmp_path, unsupported, *options)
    assert done.code == 0, done.stderr
    assert dict(pairs_of(tmp_path / "r", "b")) == ROWS


@pytest.mark.parametrize("options", [(), ("--skip-damaged",)])
def test_intact_data_that_no_replica_gives_is_not_omitted(tmp_path, options):
    done = back_up(tmp_path, {1, 2, 3}, *options)
    assert done.code not in (0, 8)
    assert "back up the cluster with br" in " ".join(done.stderr.split())
    assert not (tmp_path / "r/b/backupmeta").exists()


def test_the_doctor_promises_what_the_backup_gives(tmp_path):
    assert back_up(tmp_path, {1, 2}).code == 0
    found = bkctl("doctor", "--db", tmp_path / "stores/*", "--json").document
    assert (found["expected_exit_code"], found["total_kvs"], found["lost"]) == (0, len(ROWS), [])
    assert "could not be compared" in found["notes"][0]
