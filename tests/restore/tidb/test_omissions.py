"""The note on the omitted settings does not cost a restore."""

import pytest

from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.base import DeniedError, UnreadableFileError
from bkctl.tidb.tablecodec import hash_range
from tests.support.restore.audited_tables import made as made
from tests.support.restore.tables import in_use, restore

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]


@pytest.mark.parametrize("error", [DeniedError, UnreadableFileError])
def test_unreadable_settings_do_not_stop_a_restore(made, tmp_path, monkeypatch, error):
    def failing(self, start, end, plain=ChainReader.pairs):
        if (start, end) == hash_range(b"DDLJobHistory"):
            raise error("the file cannot be read")
        return plain(self, start, end)

    monkeypatch.setattr(ChainReader, "pairs", failing)
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql, "--filter", "shop.*")
    assert done.code == 0, done.stderr
    assert "cannot read which of them the backup has" in done.stdout + done.stderr
