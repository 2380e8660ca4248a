"""The DDL jobs that `changes` lists."""

from bkctl.history.ddl import list_ddl
from bkctl.history.schemas import physical_tables
from bkctl.history.sources.log import log_history
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import br_backup


def test_jobs_without_a_statement_are_described(tmp_path):
    br_backup(tmp_path / "repo" / "base", {"shop.t": 5}, 10)
    writer = LogWriter(tmp_path / "log", 5)
    jobs = [(75, 5, "skip"), (76, 9, "skip"), (76, 0, "skip"), (17, 5, "ALTER TABLE t COMMENT 'c'")]
    for ts, (kind, table_id, query) in enumerate(jobs, 20):
        writer.job(ts, {"type": kind, "state": 6, "table_id": table_id, "query": query}, ts)
    log = open_log(LocalStorage(writer.finish(100)))
    with log_history(LocalStorage(tmp_path / "repo"), log, 10, None) as history:
        listed = list_ddl(history, physical_tables(history, None), None)
    assert [each.statement for each in listed] == [
        "(an import or a restore locked or unlocked shop.t)",
        "(br restore point reloaded the definition of the table with ID 9)",
        "(br restore point reloaded the definition of the database)",
        "ALTER TABLE t COMMENT 'c'",
    ]
