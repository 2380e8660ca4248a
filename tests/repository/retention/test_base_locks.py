"""The object locks of a chain outlast its newest backup, at the cost of few requests."""

from __future__ import annotations

import time
from uuid import uuid4

import pytest

from bkctl.errors import StorageError
from bkctl.repository.retention.base_locks import retain_bases
from bkctl.storage.url import open_storage, parse_storage
from examples.make_store import END_TS, MID_TS
from tests.maintain.merge.chains import take_chain
from tests.repository.repositories import publish
from tests.storage.clouds import CLOUDS
from tests.storage.keeping import is_all_kept, keeping
from tests.storage.servers import FaultProxy
from tests.support.console import bkctl
from tests.support.repository.schedules import ts
from tests.support.take_backup import backup, whole

pytestmark = pytest.mark.xdist_group("object-stores")

DAY = 86400


def opened(url):
    return open_storage(parse_storage(url))


@pytest.mark.thorough
@pytest.mark.parametrize("kind", CLOUDS)
def test_an_extension_resumes_and_is_not_repeated(endpoints, kind, tmp_path, monkeypatch):
    prefix, requests = uuid4().hex, []
    with (
        FaultProxy(endpoints[kind], requests.append).running() as proxy,
        keeping(kind, proxy.endpoint) as url,
    ):
        publish(opened(url(prefix, "&retain=1d")), tmp_path, "full", 0, ts(1))
        storage = opened(url(prefix, "&retain=30d"))
        extend = storage.extend_retention

        def fail_for_the_report(name, until):
            extend(name.replace("report", "missing"), until)

        with monkeypatch.context() as patch:
            patch.setattr(storage, "extend_retention", fail_for_the_report)
            with pytest.raises(StorageError, match="retention of the base backup full"):
                retain_bases(storage, ["full"])
        retain_bases(storage, ["full"])
        assert is_all_kept(url(prefix, ""), "full")
        assert storage.stat("full/backupmeta").kept_until < time.time() + 38 * DAY
        requests.clear()
        retain_bases(opened(url(prefix, "&retain=35d")), ["full"])  # as five days later
        assert len(requests) == 1


@pytest.mark.parametrize("kind", CLOUDS)
@pytest.mark.parametrize("is_strict_first", [True, False])
def test_a_lock_is_neither_shortened_nor_weakened(endpoints, kind, is_strict_first):
    prefix = uuid4().hex
    with keeping(kind, endpoints[kind]) as url:
        strict = opened(url(prefix, "&retain=1d&retain-mode=compliance"))
        long = opened(url(prefix, "&retain=30d"))
        first, second = (strict, long) if is_strict_first else (long, strict)
        first.create_retained("full/backupmeta", b"1")
        assert not strict.is_retained("full/backupmeta", time.time() + 29 * DAY)
        retain_bases(second, ["full"])
        assert strict.is_retained("full/backupmeta", time.time() + 29 * DAY)


@pytest.mark.thorough
def test_backup_and_copy_lock_the_whole_chain(endpoints, sample_store, one_process):
    with keeping("s3", endpoints["s3"]) as url:
        own, copies = url(uuid4().hex, ""), url(uuid4().hex, "")
        take_chain(sample_store.path, own, [0, MID_TS, END_TS], load_regions=whole)
        assert bkctl("copy", own, copies).code == 0
        backup(
            sample_store.path,
            f"{own}&retain=30d",
            start_ts=END_TS,
            end_ts=END_TS + 1,
            load_regions=whole,
        )
        assert bkctl("copy", own, f"{copies}&retain=30d").code == 0
        for place in (own, copies):
            assert is_all_kept(place, "b0")
            assert is_all_kept(place, "b1")
