"""Compare the reader that follows docs/format.md with `bkctl restore`."""

import json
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
from tests.support.stored_report import sealed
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


@pytest.mark.thorough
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


@pytest.mark.thorough
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_tables_with_index_files(tmp_path, monkeypatch, is_encrypted):
    monkeypatch.setattr(br_schemas, "MetaWriter", lambda write, _: MetaWriter(write, 1))
    repository, key = tmp_path / "repo", tmp_path / "key"
    key.write_text("ab" * 32)
    crypter = ["--crypter.method", "aes256-ctr", "--crypter.key-file", key] * is_encrypted
    assert Stored(RELEASES[0], tmp_path).backup(repository, "b", "third", *crypter).code == 0
    assert list(repository.glob("b/backupmeta.datafile.*"))
    succeed("restore", "b", "--storage", repository, "--to", tmp_path / "b", *crypter)
    assert read(repository, "b", key) == store_shows(tmp_path / "b")


@pytest.mark.thorough
@pytest.mark.parametrize("release", RELEASES)
def test_chain_of_an_earlier_release(tmp_path, release):
    pairs = Stored(release, tmp_path).pairs("third")
    assert read(tmp_path / "chain", "third") == dict(map(bytes.fromhex, e) for e in pairs.items())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"uncovered": [{"start_key": "00", "end_key": "01"}]}, "lacks some of the requested keys"),
        ({"minority": [2]}, "may lack writes"),
        ({"confirmation": {"difference": "it differs"}}, "differed from TiKV"),
        ({"min_format": 12}, "newer format"),
        (None, "wrong SHA-256"),
    ],
)
def test_the_reader_fails_for_a_flawed_backup(tmp_path, change, message):
    assert Stored(RELEASES[0], tmp_path).backup(tmp_path / "repo", "b", "third").code == 0
    text = (path := tmp_path / "repo/b/report.json").read_text()
    path.write_text(sealed(json.loads(text) | change) if change else text.replace("zstd", "zste"))
    command = sys.executable, READER, tmp_path / "repo", "b"
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, message in done.stderr) == (1, True)


def test_a_filtered_backup_of_the_same_time_is_not_taken_for_the_base(tmp_path):
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    assert stored.backup(repository, "a", "first", "--filter", "test.a").code == 0
    assert stored.backup(tmp_path / "other", "b", "first").code == 0
    start = "--start-ts", stored.end_ts("first")
    assert stored.backup(tmp_path / "third", "c", "second", *start).code == 0
    (tmp_path / "other/b").rename(repository / "b")
    (tmp_path / "third/c").rename(repository / "c")
    assert read(repository, "c") == dict(
        map(bytes.fromhex, e) for e in stored.pairs("second").items()
    )
