"""Whatever TiDB can store survives every command, and no writer exceeds a reader's limit."""

import random

import pytest

from bkctl.errors import BkctlError
from bkctl.sst.write import table_builder
from bkctl.sst.write.writer import Compression, SstWriter
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import at, store_shows
from tests.support.console import bkctl

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def largest_row(noise):
    return {b"large": noise.randbytes(1 << 10) * (120 << 10), b"small": b"v"}


def longest_keys(noise):
    """Return pairs whose SST file has an index of over 16 MiB."""
    return {noise.randbytes(7000): b"0" for _ in range(11_000)}


@pytest.mark.parametrize("make_pairs", [largest_row, longest_keys])
def test_the_largest_data_survives_every_command(tmp_path, make_pairs):
    def run(*words):
        done = bkctl(*words, "--storage", tmp_path / "repo", "--jobs", 1)
        assert done.code == 0, done.stdout + done.stderr

    first = make_pairs(random.Random(1))
    second = {min(first): first[min(first)][::-1]}
    with TikvStore(db := tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 5)])
        for day, pairs in ((1, first), (2, second)):
            for key, value in pairs.items():
                store.must_prewrite_put(key, value, key, at(day) - 1)
                store.must_commit(key, at(day) - 1, at(day))
            store.flush()
    for day in (1, 2):
        run("backup", "--db", db, "--end-ts", at(day), "--gc-safe-point", 1, "--incremental")
    run("merge", "--name", "merged")
    run("verify", "merged", "--level", "deep", "--against", db)
    run("restore", "merged", "--to", tmp_path / "restored")
    is_exact = dict(store_shows(tmp_path / "restored")) == first | second
    assert is_exact


def test_a_block_that_no_reader_would_accept_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr(table_builder, "MAX_BLOCK_SIZE", 1 << 20)
    writer = SstWriter(tmp_path / "a.sst", Compression())
    with pytest.raises(BkctlError, match="the limit is 1,048,576"):
        writer.write([b"key"], [bytes(1 << 20)])
    writer.abandon()
