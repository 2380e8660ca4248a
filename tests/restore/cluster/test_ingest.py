"""Tests the splitting of local files at Region boundaries."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.restore.cluster.ingest import Loader
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def test_a_trimmed_file_is_not_overwritten_by_its_pieces(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = Loader.load

    def load_and_compare(loader: Loader, path: Path, *more: str) -> None:
        before = path.read_bytes()
        load(loader, path, *more)
        assert path.read_bytes() == before

    monkeypatch.setattr(Loader, "load", load_and_compare)
    contents = archive.contents[1]
    keys = sorted(contents)[3:12]
    with Cluster(tmp_path, stores=1, bounds=keys[2::2]) as cluster:
        done = restore(
            archive, cluster, tmp_path, "--start-key", keys[0].hex(), "--end-key", keys[-1].hex()
        )
        assert done.code == 0, done.stderr
        assert cluster.contents() == {key: contents[key] for key in keys[:-1]}
