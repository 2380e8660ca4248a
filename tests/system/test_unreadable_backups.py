"""Commands skip a backup that is archived or has a disabled key, and never prune on a guess."""

from __future__ import annotations

import json
import re
import time
from urllib.parse import unquote
from uuid import uuid4

import pytest
from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.errors import StorageError, UsageError
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.retention.delete import plan_deletion
from bkctl.repository.retention.policy import RetentionPolicy, possible_bases
from bkctl.repository.retention.prune import plan_prune
from examples.make_store import END_TS, MID_TS
from tests.maintain.merge.chains import take_chain
from tests.repository.repositories import publish
from tests.storage.clouds import url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.refusals import retrying
from tests.storage.servers import FaultProxy
from tests.support.console import bkctl
from tests.support.repository.schedules import ts
from tests.support.take_backup import backup, whole

pytestmark = pytest.mark.xdist_group("object-stores")


def refusal(status, code):
    body = f"<Error><Code>{code}</Code><Message>no</Message></Error>".encode()
    return Answer(status, {"Content-Type": "application/xml", "x-ms-error-code": code}, body)


DISABLED = "Cloud KMS key is disabled, destroyed, or scheduled to be destroyed."
GCS_DISABLED = Answer(400, {}, json.dumps({"error": {"message": DISABLED}}).encode())


class Refusing(FaultProxy):
    """A proxy that refuses to read the objects whose URLs match `pattern`, but lists them."""

    pattern, answer = "^$", GCS_DISABLED

    def forward(self, request):
        is_read = request.method in ("GET", "HEAD") and "prefix=" not in request.target
        if is_read and re.search(self.pattern, unquote(request.target)):
            return self.answer
        return super().forward(request)


@pytest.fixture
def gcs(endpoints):
    with Refusing(endpoints["gcs"]).running() as proxy:
        yield proxy


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "pattern", "answer"),
    [
        ("s3", "/old/", refusal(403, "InvalidObjectState")),
        ("s3", "/old/", refusal(400, "KMS.DisabledException")),
        ("s3", "/old/report", refusal(403, "AccessDenied")),
        ("gcs", "/old/.*alt=media", Answer(400, {}, DISABLED.encode())),
        ("azblob", "/old/", refusal(409, "BlobArchived")),
        ("azblob", "/old/", refusal(403, "KeyVaultEncryptionKeyNotFound")),
    ],
)
def test_a_refusal_is_skipped_and_an_outage_is_not(endpoints, tmp_path, kind, pattern, answer):
    with Refusing(endpoints[kind]).running() as proxy:
        storage, _ = retrying(url_of(kind, proxy.endpoint, uuid4().hex))
        publish(storage, tmp_path, "old", 0, ts(1))
        publish(storage, tmp_path, "new", 0, ts(2))
        proxy.pattern, proxy.answer = pattern, refusal(503, "ServerBusy")
        with pytest.raises(StorageError, match="gave up"):
            read_catalog(storage)
        proxy.answer = answer
        assert [e.state.value for e in read_catalog(storage).backups] == ["complete", "unreadable"]


@pytest.mark.parametrize(
    ("files", "removed"),
    [
        ("backupmeta", {"earlier", "later"}),
        ("(backupmeta|report)", {"earlier", "later"}),
        ("(backup.lock|report)", {"earlier", "later"}),
        ("tags", {"earlier", "later"}),
        ("", set()),
    ],
)
def test_only_backups_that_no_unreadable_backup_can_need_are_pruned(gcs, tmp_path, files, removed):
    storage, _ = retrying(url_of("gcs", gcs.endpoint, uuid4().hex))
    publish(storage, tmp_path, "incr", ts(2), ts(3))
    publish(storage, tmp_path, "dependent", ts(3), ts(4))
    for name, day in (("earlier", 1), ("base", 2), ("later", 5), ("newest", 6)):
        publish(storage, tmp_path, name, 0, ts(day))
    gcs.pattern = f"/incr/{files}"
    plan = plan_prune(storage, RetentionPolicy(last=1), 0, time.time())
    assert {each.name for each in plan.removals} == removed
    with pytest.raises(UsageError, match="incr cannot be read, and may depend on it"):
        plan_deletion(storage, ["base"], time.time(), with_dependents=True)
    with pytest.raises(StorageError, match="cannot delete backup incr"):
        plan_deletion(storage, ["incr"], time.time(), with_dependents=True)


def test_backups_after_an_entirely_unreadable_one_are_pruned(gcs, tmp_path):
    storage, _ = retrying(url_of("gcs", gcs.endpoint, uuid4().hex))
    publish(storage, tmp_path, "old", 0, ts(1))
    gcs.pattern = "/old/"
    (old,) = read_catalog(storage).backups
    assert old.created == pytest.approx(time.time(), abs=600)
    gcs.pattern = "^$"
    (before,) = read_catalog(storage).backups
    tomorrow = time.time() + 86400
    facts = replace(before.facts, end_ts=compose(int(tomorrow * 1000)))
    later = replace(before, name="later", created=tomorrow, facts=facts)
    merged = replace(
        before, name="merged", created=tomorrow, facts=replace(before.facts, is_merged=True)
    )
    assert possible_bases(Chains("", [old, later, merged])).keys() == {"merged"}


@pytest.mark.thorough
@pytest.mark.parametrize("files", ["", "report.json"])
def test_every_command_warns_and_continues(gcs, sample_store, tmp_path, one_process, files):
    url, copies = (url_of("gcs", gcs.endpoint, uuid4().hex) for _ in range(2))
    backup(sample_store.path, url, end_ts=MID_TS - 1, name="old", load_regions=whole)
    assert bkctl("copy", url, copies).code == bkctl("verify", "--storage", url).code == 0
    take_chain(sample_store.path, url, [0, MID_TS, END_TS], load_regions=whole)
    gcs.pattern = f"/old/{files}|/backup-old-"
    for command in (
        ("list",),
        ("status",),
        ("verify", "--all", "--jobs", "1"),
        ("restore", "latest", "--to", tmp_path / "restored"),
        ("pin", "b1"),
        ("prune", "--keep-last", "1"),
        ("merge", "--name", "merged", "--jobs", "1"),
    ):
        result = bkctl(*command, "--storage", url)
        assert result.code == 0, (command, result.stderr)
        assert "backup old cannot be read and was skipped" in result.stderr, command
    assert bkctl("copy", url, copies).code == 0
    gcs.pattern += "|/merged/.*sst"
    assert bkctl("copy", url, tmp_path / "copy").code == 5
    assert {path.parent.name for path in tmp_path.glob("copy/*/backupmeta")} == {"b0", "b1"}
    gcs.pattern = f"/(b0|merged)/{files}"
    copied = bkctl("copy", tmp_path / "copy", copies)
    assert (copied.code, "only by size" in copied.stderr) == (0, not files)
    status = bkctl("status", "--storage", url)
    assert (status.code, "its base backup b0 cannot be read" in status.stdout) == (5, True)
    report = backup(sample_store.path, url, start_ts=END_TS, end_ts=END_TS + 1, load_regions=whole)
    assert (report.status, report.start_ts) == ("ok", 0)


@pytest.mark.thorough
def test_a_copy_into_an_archive_class_stays_listable(
    endpoints, sample_store, tmp_path, one_process
):
    backup(sample_store.path, tmp_path, end_ts=END_TS, load_regions=whole)
    url = url_of("s3", endpoints["s3"], uuid4().hex, "&storage-class=GLACIER")
    assert bkctl("copy", tmp_path, url).code == 0
    assert [each.is_complete for each in read_catalog(retrying(url)[0]).backups] == [True]


@pytest.mark.parametrize("file", ["backupmeta", "report"])
def test_start_ts_of_an_unreadable_backup_gives_a_full_one(gcs, sample_store, monkeypatch, file):
    monkeypatch.setattr("bkctl.repository.catalog.cache._MIN_METADATA_BYTES", 0)
    url = url_of("gcs", gcs.endpoint, uuid4().hex)
    backup(sample_store.path, url, name="old", end_ts=MID_TS, load_regions=whole)
    gcs.pattern = f"/old/{file}.*alt=media"
    report = backup(sample_store.path, url, start_ts=MID_TS, end_ts=END_TS, load_regions=whole)
    assert (report.status, report.start_ts) == ("ok", 0)
    assert "old cannot be read" in report.note
