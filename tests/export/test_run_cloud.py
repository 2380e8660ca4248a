"""Tests that exports to object storage match local exports, and need a dedicated prefix."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.storage.url import open_storage, parse_storage
from tests.export.exported import QUIET, export, tables_in
from tests.export.shop import Shop
from tests.storage.clouds import Endpoints, url_of
from tests.support.console import bkctl
from tests.support.soak import some

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]


@pytest.mark.parametrize("kind", some("gcs", soak=("s3", "azblob")))
def test_object_storage_gets_the_same_rows_as_a_directory(
    shop: Shop, chain: Path, tmp_path: Path, endpoints: Endpoints, kind: str
) -> None:
    url = url_of(kind, endpoints[kind], f"{tmp_path.name}/out")
    at = "--storage", chain, "--filter", "shop.*"
    export(url, *at)
    (tmp_path / "out").mkdir()
    with open_storage(parse_storage(url)) as storage:
        for info in storage.list(""):
            (tmp_path / "out" / info.name).write_bytes(storage.read(info.name))
    wanted = {name: rows for name, rows in shop.tables(shop.second).items() if name[0] == "shop"}
    assert tables_in(tmp_path / "out") == wanted
    again = bkctl("export", "--to", url, *at, *QUIET)
    assert (again.code, "already holds a complete export" in again.stderr) == (2, True)
