"""A backup of tables whose files a restore must account for."""

import pytest

from tests.support.inline_execution import inline
from tests.support.restore.tables import Made
from tests.support.take_backup import backup
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("audit")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        tables = [tidb.create_table("shop", name) for name in ("orders", "other")]
        keys = [row_key(each["id"], number(n)) for each in tables for n in range(300)]
        for n, key in enumerate(keys):
            tidb.put(key, row_v2({2: b"%d" % n * (n % 200)}))
        middle = tidb.mark()
        for n, key in enumerate(keys[::7]):
            tidb.put(key, row_v2({2: b"new"}) if n % 2 else None)
        end = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=middle, name="full")
        backup(folder / "store", folder / "backups", start_ts=middle, end_ts=end, name="night")
    return Made(folder / "backups", tables)
