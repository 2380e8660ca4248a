"""Reading a key from object storage takes few requests, however many files the backup has."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from examples.make_store import END_TS
from tests.conftest import SampleStore
from tests.examples.stores import history_of
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.gcs_sessions import GcsSessions
from tests.storage.servers import FaultProxy
from tests.support.backup_model import SHORT_VALUE_MAX
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]


@pytest.mark.parametrize("kind", CLOUDS)
def test_a_key_takes_six_requests_at_most(
    kind: str, endpoints: Endpoints, sample_store: SampleStore, tmp_path: Path
) -> None:
    entries = history_of(sample_store.path).expected(0, END_TS).entries
    key, value = next((raw, value) for raw, _, _, value in entries if len(value) <= SHORT_VALUE_MAX)
    with FaultProxy(endpoints[kind], sessions=GcsSessions()).running() as proxy:
        url = url_of(kind, proxy.endpoint, tmp_path.name)
        report = backup(sample_store.path, url, end_ts=END_TS)  # type: ignore[arg-type]
        for name in (None, report.name):
            proxy.requests.clear()
            with open_storage(parse_storage(url)) as storage:
                answer = open_chain(storage, name).get(key)
            assert answer.value == value
            assert proxy.requests.total() <= 6
