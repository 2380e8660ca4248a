"""Run the scheduled commands under the shipped policies, and destroy all that the job may."""

import os
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise

import pytest
from botocore.exceptions import ClientError

from bkctl.errors import StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog import cache
from bkctl.storage.base import DeniedError
from bkctl.storage.url import open_storage, parse_storage
from examples.policies.s3_roll_back import roll_back
from tests.storage.policies import PREFIX, guarded
from tests.storage.servers import Fault, first
from tests.support.backup_schedule import LONG, Nights, at, chain_shows, store_shows
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.usefixtures("one_process"),
    pytest.mark.parametrize("kind", ["gcs", "amazon", "minio"]),
]
DAY = 1440


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    made = Nights(tmp_path)
    made.store.set_regions([(n + 2, *e, 1) for n, e in enumerate(pairwise([b"", b"k", b""]))])
    made.put(b"a", 1)
    yield made
    made.store.close()


def night(site, url, day, *more):
    times = "--end-ts", at(day * DAY), "--gc-safe-point", at(0), "--full-every", "7d"
    source = "--db", site.store.path, "--jobs", 1, "--incremental"
    return bkctl("backup", *source, *times, "--storage", url, "--warnings-only", *more)


def silently(*words):
    done = bkctl(*words, "--warnings-only")
    assert (done.code, done.stderr) == (0, "")


def interrupt(*_):
    raise StorageError("interrupted")


def destroy(url):
    """Replace and delete each object as far as that is allowed, and return the changed ones."""
    changed = set()
    with open_storage(parse_storage(url)) as storage:
        for number, info in enumerate(list(storage.list())):
            with suppress(DeniedError):
                storage.write(info.name, os.urandom(info.size))
                changed.add(info.name)
            with suppress(DeniedError):
                if number % 2 or not info.name.startswith("."):
                    storage.delete(info.name)
                    changed.add(info.name)
    return changed


def test_two_weeks_of_backups_survive_the_job_credentials(kind, site):
    expected = {}
    with guarded(kind) as bucket:
        job, admin = bucket.urls["job"], bucket.urls["prune"]
        for day in range(1, 15):
            site.put(b"k%d" % day, day * DAY - 9, LONG)
            site.put(b"a", day * DAY - 8, b"%d" % day)
            site.delete(b"k%d" % (day - 2), day * DAY - 7)
            more = ["--name", f"day{day}"]
            if day in (4, 10):  # A lock fails the night, which is resumed only the first time.
                site.store.must_prewrite_put(b"x", b"v", b"x", start := at(day * DAY - 5))
                assert night(site, job, day, *more, "--no-resolve-locks").code == 4
                site.store.must_commit(b"x", start, start + 1)
                if day == 10:
                    continue
                more.append("--resume")
            done = night(site, job, day, *more)
            assert (done.code, done.stderr) == (0, "")
            expected[f"day{day}"] = site.there
            if day % 7 == 0:
                silently("verify", "--storage", job, "--level", "deep", "--jobs", 1)
                silently("status", "--storage", job)
        before = datetime.now(UTC)
        changed = destroy(job)
        prune = "prune", "--storage", admin, "--keep-within"
        if kind == "minio":
            assert "day1/backupmeta" in changed
            admin_client = bucket.clients["prune"]
            for each in admin_client.list_object_versions(Bucket="bucket")["Versions"]:
                version = {"Key": each["Key"], "VersionId": each["VersionId"]}
                with suppress(ClientError):
                    bucket.clients["job"].delete_object(Bucket="bucket", **version)
            bkctl(*prune, "30d")
            roll_back(admin_client, "bucket", f"{PREFIX}/", before)
        else:
            assert changed
            assert all(name.startswith(".bkctl-") or "/checkpoint/" in name for name in changed)
        silently(*prune, "30d")
        for name, pairs in expected.items():
            silently("restore", name, "--storage", job, "--to", site.folder / name)
            assert store_shows(site.folder / name) == pairs
        silently(*prune, "2d", "--leftovers-after", "0s")
        with open_storage(parse_storage(job)) as storage:
            left = {each.name.partition("/")[0] for each in storage.list() if each.name[0] != "."}
        assert left == {f"day{day}" for day in (8, 9, 11, 12, 13, 14)}
        assert chain_shows(job) == expected["day14"]


def test_runs_continue_without_replacing_what_they_have_stored(kind, site, monkeypatch):
    with guarded(kind) as bucket:
        job = bucket.urls["job"]
        assert night(site, site.repository, 1).code == 0
        silently("pin", "latest", "--storage", site.repository)
        with monkeypatch.context() as patch:
            patch.setattr(BackupDir, "_retain_files", interrupt)
            assert bkctl("copy", site.repository, job).code == 1
        silently("copy", site.repository, job)
        site.put(b"b", DAY + 1)
        with monkeypatch.context() as patch:
            patch.setattr(BackupDir, "_retain_files", interrupt)
            assert night(site, job, 2).code == 1
        done = bkctl(
            "backup", "--db", site.store.path, "--storage", job, "--incremental", "--resume"
        )
        assert done.code == 0, done.stderr
        assert chain_shows(job) == site.there

        with open_storage(parse_storage(job)) as storage:
            (path := site.folder / "file").write_bytes(data := os.urandom(9 << 20))
            storage.save_file("x/large", path)
            assert storage.read("x/large") == data
            path.write_bytes(b"small")
            for write, content in ((storage.save_file, path), (storage.write, b"small")):
                bucket.proxies["job"].plan = first(Fault.LOST_ANSWER, 1, lambda e: bool(e.body))
                write(name := f"x/{write.__name__}", content)
                assert storage.read(name) == b"small"


def test_per_store_backups_are_sealed(kind, tmp_path):
    stores, full = unpack("txn-three", tmp_path), truth("txn-three")["windows"][0]
    with guarded(kind) as bucket:
        where = "--storage", bucket.urls["job"]
        for store in (*stores, stores[0]):
            source = "--db", store, "--end-ts", full["end_ts"], "--gc-safe-point", 1, "--jobs", 1
            bkctl("backup", "--part", *source, "--name", "n", *where)
        done = bkctl("seal", "n", *where, "--json")
    assert done.code == 0, done.stderr
    assert done.document["crc64xor"] == full["crc64xor"]


def test_first_night_names_the_missing_right(kind, site):
    with guarded(kind, may_delete=False) as bucket:
        done = night(site, bucket.urls["job"], 1)
    assert done.code == 0
    assert ("storage.objects.delete" if kind == "gcs" else "s3:DeleteObject") in done.stderr
