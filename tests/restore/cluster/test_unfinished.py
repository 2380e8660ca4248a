"""A half-restored cluster does not pass for a complete one."""

import re

import pytest

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.restore.cluster import run
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL, API_V2
from bkctl.tidb.schema.restore_marks import unfinished_mark
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, collected, made, write
from tests.support.fake_cluster.cluster import Cluster
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


class Site:
    def __init__(self, folder, cluster):
        self.folder, self.cluster = folder, cluster

    def restore(self, *more):
        words = "--storage", self.folder / "repo", "--pd", self.cluster.pd_address
        return bkctl("restore", *words, *more)

    def interrupt_restore(self, *more):
        def load_one_group(groups, *rest, load=run.load_files):
            load(groups[:1], *rest)
            raise ClusterError("the connection is lost")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(run, "load_files", load_one_group)
            done = self.restore(*more)
        assert done.code == 1, done.stderr

    def backup(self, *more, at=None):
        store = "--db", self.cluster.store_path(1), "--region-map", "none", "--gc-safe-point", 1
        end = "--end-ts", at or self.cluster.now()
        return bkctl("backup", *store, *end, "--storage", self.folder / "nightly", *more)


@pytest.fixture
def site(tmp_path):
    store, tidb = opened(tmp_path / "old")
    with store:
        tidb.create_database("shop")
        for name in "ab":
            tidb.put(row_key(tidb.create_table("shop", name)["id"], number(1)), row_v2({2: b"v"}))
        words = "--db", tmp_path / "old", "--region-map", "none", "--end-ts", tidb.mark()
    assert bkctl("backup", *words, "--storage", tmp_path / "repo").code == 0
    (tmp_path / "new").mkdir()
    with Cluster(tmp_path / "new", stores=1) as cluster:
        yield Site(tmp_path, cluster)


def test_backups_are_refused_until_the_restore_has_finished(site):
    before = site.cluster.now()
    site.interrupt_restore()
    during = site.cluster.now()
    for done in (site.backup(at=before), site.backup()):
        assert (done.code, "has not finished" in done.stderr) == (2, True)
    assert site.backup("--skip-damaged").code == 8
    assert site.restore("--resume", "--verify").code == 0
    assert (site.backup(at=during).code, site.backup().code) == (2, 0)


def test_the_advised_command_abandons_a_restore(site):
    site.interrupt_restore()
    contents = site.cluster.contents()
    done = site.restore(
        *re.search(r"--start-key \w+ --end-key \w+", site.backup().stderr)[0].split()
    )
    assert done.code == 0, done.stderr
    assert (len(contents) - len(site.cluster.contents()), site.backup().code) == (1, 0)


def test_an_unfinished_restore_of_some_keys_blocks_nothing(site):
    site.interrupt_restore("--start-key", "6D", "--end-key", "75")
    assert site.backup().code == 0


@pytest.mark.parametrize("abandons", [False, True])
@pytest.mark.parametrize("api_version", [API_V1, API_V1TTL, API_V2])
def test_a_rawkv_restore_is_marked_too(tmp_path, api_version, abandons):
    raw = "--raw", "--api-version", API_NAMES[api_version].lower()
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    with Cluster(
        tmp_path / "old", stores=1, api_version=api_version, is_raw=api_version != API_V2
    ) as old:
        with PdClient(old.pd_address) as pd:
            write_raw(
                StoreClient(pd, API_V2 if api_version == API_V2 else API_V1, is_raw=True),
                "",
                [RawChange(b"r\0\0\0k", b"v")],
            )
        done = Site(tmp_path, old).backup(*raw)
        assert done.code == 0, done.stderr
    (tmp_path / "nightly").rename(tmp_path / "repo")
    with Cluster(
        tmp_path / "new", stores=1, api_version=api_version, is_raw=api_version != API_V2
    ) as new:
        (site := Site(tmp_path, new)).interrupt_restore()
        done = site.backup(*raw)
        assert (done.code, "has not finished" in done.stderr) == (2, True), done.stderr
        advice = re.search(r"--start-key \w+ --end-key \w+", done.stderr)[0].split()
        done = site.restore(*(advice if abandons else ("--resume", "--verify")))
        assert done.code == 0, done.stderr
        assert site.backup(*raw, "--json").document["total_kvs"] == 1


def test_into_nonempty_completes_the_restore_of_a_filtered_backup(site):
    words = "--db", site.folder / "old", "--region-map", "none", "--end-ts", site.cluster.now()
    words += "--storage", site.folder / "repo", "--name", "some", "--filter", "shop.a"
    assert bkctl("backup", *words).code == 0
    site.interrupt_restore("some")
    assert site.backup().code == 2
    assert site.restore("some", "--into-nonempty").code == 0
    assert site.backup().code == 0
    # Beside other data, it does not complete the restore of another backup.
    site.cluster.commit(b"x", site.cluster.now(), site.cluster.now(), b"v")
    whole = min(each.name for each in (site.folder / "repo").glob("*full*"))
    site.interrupt_restore(whole, "--into-nonempty")
    assert site.restore("some", "--into-nonempty").code == 0
    assert site.backup().code == 2


@pytest.mark.parametrize("option", ["--resume", "--into-nonempty"])
def test_a_filtered_restore_removes_its_mark_after_other_data_was_written(site, option):
    words = "--db", site.folder / "old", "--region-map", "none", "--end-ts", site.cluster.now()
    words += "--storage", site.folder / "repo", "--name", "some", "--filter", "shop.a"
    assert bkctl("backup", *words).code == 0
    site.interrupt_restore("some")
    site.cluster.commit(b"x", site.cluster.now(), site.cluster.now(), b"v")
    assert site.backup().code == 2
    assert site.restore("some", option).code == 0
    assert site.backup().code == 0


def test_a_rawkv_restore_removes_its_mark_after_the_application_has_started(tmp_path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    with Cluster(tmp_path / "old", stores=1, is_raw=True) as old:
        old.put_raw(b"k", b"v")
        assert Site(tmp_path, old).backup("--raw").code == 0
    (tmp_path / "nightly").rename(tmp_path / "repo")
    with Cluster(tmp_path / "new", stores=1, is_raw=True) as new:
        (site := Site(tmp_path, new)).interrupt_restore()
        new.put_raw(b"x", b"v")
        assert site.restore("--resume", "--into-nonempty").code == 0
        done = site.backup("--raw", "--json")
    assert (done.code, done.document.get("total_kvs")) == (0, 2), done.stderr


@pytest.mark.parametrize(("applied", "code"), [(2, 2), (5, 0)])
def test_a_store_that_stopped_during_the_restore_does_not_decide(tmp_path, applied, code):
    key = unfinished_mark(is_raw_v2=False).start_key
    commands = [write(key, 1, b"1"), write(b"row", 0, b"v"), write(key, 2, None)]
    commands += collected(key, 1), collected(key, 2)
    for n, count in enumerate((1, applied, applied), 1):
        made(tmp_path / f"tikv{n}", Log(commands[:count], count), number=n)
    words = "--db", tmp_path / "tikv*", "--storage", tmp_path / "repo", "--priority", "normal"
    done = bkctl("backup", *words)
    assert (done.code, "has not finished" in done.stderr) == (code, bool(code)), done.stderr
