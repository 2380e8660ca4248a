"""Tests merging a backup chain whose first backup is itself the result of a merge."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import merged, report_of
from tests.support.soak import some
from tests.support.take_backup import Quiet, backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

BEGIN_MS = 1_764_547_200_000


def test_new_rows_are_merged_between_previously_merged_rows(tmp_path: Path) -> None:
    """Their long values lie in blocks of their own, which are taken over as they are."""
    repository, kept = tmp_path / "r", {}
    for night, key in enumerate(some(b"m1", b"a0", b"a5", b"a2", soak=(b"z",)), 1):
        ts = compose(BEGIN_MS + night * 3_600_000)
        kept[key] = random.Random(night).randbytes(700)
        with TikvStore(tmp_path / "s") as store:
            store.must_prewrite_put(key, kept[key], key, ts)
            store.must_commit(key, ts, ts + 1)
        name = f"n{night}"
        backup(tmp_path / "s", repository, name=name, end_ts=ts + 9, incremental=True)
        if night > 1:
            name = f"m{night}"
            report_of(merged(repository, chain=f"n{night}", name=name))
        with Verifier(parse_storage(str(repository)), Level.DEEP, 1) as verifier:
            assert verifier.verify(name, Quiet()).status == "ok"
        with open_storage(parse_storage(str(repository))) as storage:
            found = {each.key: each.value for each in open_chain(storage, name).scan(b"", b"")}
        assert found == kept
