"""Test that an encrypted backup never writes plaintext to the repository, even temporarily."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.storage.clouds import url_of
from tests.support.console import bkctl
from tests.support.soak import some
from tests.support.subprocess_runs import beside

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]

MARK = b"a value that must not be seen"
KEY = ("--crypter.method", "aes256-ctr", "--crypter.key", "0f" * 32)

# Before and after all that is done to files, what lies in the places watched is looked through.
_WATCHED = """
import os
from pathlib import Path
from bkctl.source.worker import main as worker, uploader as saver
from bkctl.maintain.fetch import download as files
from bkctl.sst.write import writer
from bkctl.storage import local
from bkctl.storage.cloud import backend as cloud

MARK = os.environ["MARK"].encode()

def look(when):
    seen = "looked"
    for place in os.environ["PLACES"].split(":"):
        for folder, _, names in os.walk(place):
            for name in names:
                path = Path(folder, name)
                temporary = "bkctl-view-" in folder
                if temporary and "/repository/" not in folder:
                    continue  # a store, which is what it is, outside the repository
                try:
                    if MARK in path.read_bytes():
                        seen = f"{when}: {path}"
                except OSError:
                    pass
    with open(os.environ["TOLD"], "a") as told:
        print(seen, file=told)

def watch(owner, name):
    plain = getattr(owner, name)
    def watched(*args, **options):
        look(f"before {name}")
        try:
            return plain(*args, **options)
        finally:
            look(f"after {name}")
    setattr(owner, name, watched)

for owner, names in (
    (writer.SstWriter, ("write_columns", "finish")),
    (saver.Saver, ("_save",)),
    (local.LocalStorage, ("write", "save_file", "save_files")),
    (cloud.CloudStorage, ("write", "save_file")),
    (files.FileFetcher, ("fetch",)),
):
    for name in names:
        watch(owner, name)

from bkctl.__main__ import main
main()
"""


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """Return a store with long and short values, half committed at timestamp 20 and half at 40."""
    with TikvStore(tmp_path / "store") as tikv:
        for number in range(100):
            key, ts = b"key %03d" % number, 10 if number % 2 else 30
            tikv.must_prewrite_put(key, MARK * (1 + number % 20), key, ts)
            tikv.must_commit(key, ts, ts + 10)
    return tikv.path


class Watch:
    """Runs commands while searching the files in TMPDIR and `places` for plaintext."""

    def __init__(self, tmp_path: Path, storage: str, places: list[Path]) -> None:
        self.storage = storage
        self.work = tmp_path / "work"
        self.work.mkdir()
        self._told = tmp_path / "told"
        self._places = places

    def run(self, *args: object) -> set[str]:
        """Run a command that must succeed; return when and where plaintext was found in files."""
        self._told.write_text("")
        done = beside(
            *args,
            *("--storage", self.storage, "--compression", "none", "--jobs", 1),
            script=_WATCHED,
            env={
                **os.environ,
                "TMPDIR": str(self.work),
                # No threads of a library, behind which workers would not be forked.
                "OPENBLAS_NUM_THREADS": "1",
                "MARK": MARK.decode(),
                "TOLD": str(self._told),
                "PLACES": ":".join(map(str, [*self._places, self.work])),
            },
        )
        assert done.returncode == 0, done.stderr
        lines = self._told.read_text().splitlines()
        assert len(lines) > 10
        return set(lines) - {"looked"}

    def backup(self, store: Path, start_ts: int, end_ts: int, *options: object) -> set[str]:
        return self.run(
            "backup",
            "--db",
            store,
            "--region-map",
            "none",
            "--name",
            f"b{end_ts}",
            "--start-ts",
            start_ts,
            "--end-ts",
            end_ts,
            *options,
        )


@pytest.fixture(params=some("local", "s3", soak=("gcs", "azblob")))
def watch(request: pytest.FixtureRequest, tmp_path: Path) -> Watch:
    if request.param == "local":
        return Watch(tmp_path, str(tmp_path / "repository"), [tmp_path / "repository"])
    endpoint = request.getfixturevalue("endpoints")[request.param]
    return Watch(tmp_path, url_of(request.param, endpoint, tmp_path.name), [])


def test_backups_and_merges_write_no_plaintext(watch: Watch, store: Path) -> None:
    assert watch.backup(store, 0, 25, *KEY) == set()
    assert watch.backup(store, 25, 50, *KEY) == set()
    assert watch.run("merge", "--name", "merged", *KEY) == set()
    with open_storage(parse_storage(watch.storage)) as storage:
        names = [info.name for info in storage.list()]
        assert len([name for name in names if name.endswith(".sst")]) == 6
        assert not any(MARK in storage.read(name) for name in names)
    verified = bkctl("verify", "--all", "--level", "deep", "--storage", watch.storage, *KEY)
    assert verified.code == 0, verified.stdout
    # Without a key there would be something to see.
    assert watch.backup(store, 0, 30, "--crypter.method", "plaintext")


@pytest.mark.parametrize("command", ["backup", "merge"])
def test_a_work_dir_in_the_repository_is_refused(command: str, store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    inside = repository / "work"
    inside.mkdir(parents=True)
    (tmp_path / "link").symlink_to(inside)
    options = ["--storage", repository, "--work-dir", tmp_path / "link", *KEY]
    if command == "backup":
        options += ["--db", store, "--region-map", "none"]
    outcome = bkctl(command, *options)
    assert outcome.code == 2
    assert f"{inside} is inside the repository" in outcome.stderr
    assert os.listdir(repository) == ["work"]
