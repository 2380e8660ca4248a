"""Every reader of a chain checks backupmeta against the SHA-256 in the report."""

from __future__ import annotations

import json

import pytest

from bkctl.errors import CorruptionError
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.storage.local import LocalStorage
from bkctl.verify.files.chain import load_checked_chain
from tests.repository.repositories import publish
from tests.support.stored_report import sealed


def test_a_wrong_hash_is_an_error_or_a_finding(tmp_path):
    storage = LocalStorage(tmp_path / "repo")
    publish(storage, tmp_path, "full", 0, 10, files=1)
    publish(storage, tmp_path, "incr", 10, 20, files=1)
    summaries = read_catalog(storage).resolve()
    assert [each.name for each in load_chain(storage, summaries).links] == ["full", "incr"]
    report = json.loads(storage.read("full/report.json")) | {"backupmeta_sha256": "00" * 32}
    storage.write("full/report.json", sealed(report).encode())
    with pytest.raises(CorruptionError, match="SHA-256"):
        load_chain(storage, summaries)
    with pytest.raises(CorruptionError, match="SHA-256"):
        load_chain(storage, ["full", "incr"])
    assert [each.file for each in load_checked_chain(storage, summaries)[1]] == ["full/backupmeta"]
    assert load_checked_chain(storage, summaries, verify=False)[1] == []
