"""Archives of RawKV data."""

from __future__ import annotations

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL, API_V2
from examples.make_store import END_TS
from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive
from tests.support.inline_execution import inline
from tests.support.take_backup import backup, whole

# A key in the store's form, a value, and what TTL and flags stand behind it.
_PAIRS = {
    API_V1: (b"r\0\0\0k", b"value"),
    API_V1TTL: (b"r\0\0\0k", b"value" + bytes(8)),
    API_V2: (encode(b"r\0\0\0k") + b"\xff" * 7 + b"\xf0", b"value\0"),
}


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Archive]:
    folder = tmp_path_factory.mktemp("archives")
    made = {}
    for version, pair in _PAIRS.items():
        path = folder / API_NAMES[version]
        with TikvStore(path / "store", api_version=version) as store:
            store.put_raw(*pair)
        with inline():
            backup(path / "store", path / "backups", end_ts=END_TS, load_regions=whole, is_raw=True)
        made[version] = Archive(path / "backups", ({}, {}))
    return made
