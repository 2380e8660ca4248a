"""Compare the reader that follows docs/format.md with `bkctl restore`."""

import random
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from bkctl.backup.publish import br_schemas
from bkctl.repository.backupmeta.table_meta import MetaWriter
from tests.support.backup_schedule import LONG, Nights, at, store_shows
from tests.support.console import bkctl
from tests.system.compatibility.stored import RELEASES, Stored

pytestmark = pytest.mark.usefixtures("one_process")
READER = Path(__file__).parents[2] / "examples/read_backup.py"


def read(*arguments):
    lines = subprocess.check_output([sys.executable, READER, *arguments], text=True).splitlines()
    return dict(map(bytes.fromhex, line.split(" ")) for line in lines)


def succeed(*words, options=()):
    done = bkctl(*words, *options)
    assert done.code == 0, done.stderr


def test_reader_does_not_import_bkctl():
    assert not re.search(r"(?m)^\s*(from|import) (bkctl|examples)", READER.read_text())


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_full_incremental_and_merged_backups(tmp_path, is_encrypted):
    site, dice, key = Nights(tmp_path), random.Random(1), tmp_path / "key"
    key.write_text("ab" * 32)
    crypter = ["--crypter.method", "aes256-ctr", "--crypter.key-file", key] * is_encrypted
    run = partial(succeed, options=["--storage", site.repository, *crypter])
    keys, truth = sorted({dice.randbytes(dice.choice([1, 8, 9, 16])) for _ in range(60)}), {}
    for day in range(1, 5):
        for each in dice.sample(keys, 25):
            value = dice.choice([None, b"", b"%d" % day, LONG * day])
            site.delete(each, day) if value is None else site.put(each, day, value)
        if day == 3:
            site.drop(keys[10], keys[20])
            site.ingest(0.5, b"imported", keys[12:16])
        times = "--end-ts", at(day + 0.5), "--gc-safe-point", at(0), "--incremental"
        run("backup", "--db", site.store.path, "--region-map", "none", *times, "--name", day)
        truth[str(day)] = site.there
    site.store.close()
    run("merge", "3", "--name", "merged")
    for name, pairs in (truth | {"merged": truth["3"]}).items():
        run("restore", name, "--to", tmp_path / name)
        assert read(site.repository, name, key) == store_shows(tmp_path / name) == pairs


def test_tables_with_index_files(tmp_path, monkeypatch):
    monkeypatch.setattr(br_schemas, "MetaWriter", lambda write, _: MetaWriter(write, 1))
    repository = tmp_path / "repo"
    assert Stored(RELEASES[0], tmp_path).backup(repository, "b", "third").code == 0
    assert list(repository.glob("b/backupmeta.datafile.*"))
    succeed("restore", "b", "--storage", repository, "--to", tmp_path / "b")
    assert read(repository, "b") == store_shows(tmp_path / "b")


@pytest.mark.parametrize("release", RELEASES)
def test_chain_of_an_earlier_release(tmp_path, release):
    pairs = Stored(release, tmp_path).pairs("third")
    assert read(tmp_path / "chain", "third") == dict(map(bytes.fromhex, e) for e in pairs.items())
