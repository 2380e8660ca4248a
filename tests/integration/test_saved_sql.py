"""Run the SQL that `restore --tidb` saves with a real client and a real TiDB. This needs no TiKV.

Unistore cannot ingest files, so the test creates the restored tables as the restore does.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from bkctl.clients.pd import StoreInfo
from bkctl.clients.sql import SqlClient, SqlServer
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.left_sql import write_script
from bkctl.restore.plan import RestoreRequest, planning
from bkctl.restore.tidb.objects.backed_up_tables import BackedUpTables
from bkctl.restore.tidb.settings.settings_sql import SettingsSql
from bkctl.storage.url import parse_storage
from bkctl.tidb.rewrite.rename_rules import Renames
from bkctl.tidb.schema.ddl import create_statement, quoted
from examples.tikv_store import TikvStore
from tests.corpus.unistore import copy_commits, unistore
from tests.support.take_backup import backup

# TiDB cannot disable a binding for a table with a backquote in its name.
NEW = "néw'\\;\t--"
QUERY = "SELECT {1}{0}.a FROM {0} WHERE b = {2} AND c IN ({2}, {2}) LIMIT {3}"
ALWAYS = (
    "CREATE PLACEMENT POLICY `fi``ve` FOLLOWERS=4",
    "CREATE PLACEMENT POLICY three FOLLOWERS=2",
    "CREATE DATABASE old PLACEMENT POLICY=three",
    "USE old",
    "CREATE TABLE t (a INT, b TEXT, c INT, KEY k (c)) PLACEMENT POLICY=`fi``ve`",
    "CREATE TABLE parts (a INT PRIMARY KEY) PARTITION BY RANGE (a) "
    "(PARTITION p0 VALUES LESS THAN (1) PLACEMENT POLICY=`fi``ve`, "
    "PARTITION p1 VALUES LESS THAN (9))",
    "ALTER TABLE parts PARTITION p1 ATTRIBUTES 'merge_option=deny'",
    "ALTER TABLE t ATTRIBUTES 'merge_option=allow'",
    "CREATE GLOBAL BINDING FOR {} USING {}".format(
        *(QUERY.format("t", hint, "'it''s'", 3) for hint in ("", "/*+ use_index(t, k) */ "))
    ),
    "CREATE GLOBAL BINDING FOR SELECT * FROM parts WHERE a = ? "
    "USING SELECT /*+ max_execution_time(90000) */ * FROM parts WHERE a = ?",
    "SET BINDING DISABLED FOR SELECT * FROM parts WHERE a = 1",
)
SINCE_8_5 = (
    "CREATE RESOURCE GROUP plain RU_PER_SEC=UNLIMITED",
    "CREATE RESOURCE GROUP `ni'ght` RU_PER_SEC=9 PRIORITY=HIGH BURSTABLE QUERY_LIMIT=("
    "EXEC_ELAPSED='90s' PROCESSED_KEYS=5 RU=7 ACTION=SWITCH_GROUP(plain) WATCH=PLAN DURATION='1h')",
    "CREATE RESOURCE GROUP killed RU_PER_SEC=5 QUERY_LIMIT=(RU=1 ACTION=KILL WATCH=EXACT)",
    "ALTER TABLE parts AFFINITY='partition'",
    "CREATE GLOBAL BINDING USING SELECT /*+ max_execution_time(80000) */ 1 FROM *.parts",
)


def state(sql, database, table):
    """Return the settings, without the names that the restore changes."""
    found = [sql.rows(f"SHOW CREATE TABLE {quoted(database, e)}")[0][1] for e in (table, "parts")]
    found += [sql.rows(f"SHOW CREATE DATABASE {quoted(database)}")[0][1]]
    found += sorted(f"{row[0]} {row[3]}" for row in sql.rows("SHOW GLOBAL BINDINGS"))
    for name in ("placement_policies", "resource_groups"):
        if sql.rows(f"SHOW TABLES FROM information_schema LIKE '{name}'"):
            rows = sql.rows(f"SELECT * FROM information_schema.{name}")
            found += sorted(str(row[name == "placement_policies" :]) for row in rows)
    found += sorted(e[0] for e in sql.rows("SELECT attributes FROM information_schema.attributes"))
    names = f"{re.escape(quoted(database))}|`{table}`"
    return [re.sub(names, "NAME", each) for each in found]


def test_the_file_restores_the_settings_under_new_names(release, tmp_path):
    client = shutil.which("mysql") or shutil.which("mariadb") or pytest.skip("no MySQL client")
    store = tmp_path / "store"
    TikvStore(store).close()
    with (
        unistore(release, tmp_path / "source", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
    ):
        version = re.search(r"TiDB-v(\d+)\.(\d+)\.(\d+)", sql.rows("SELECT VERSION()")[0][0])
        is_new = tuple(map(int, version.groups())) >= (8, 5, 5)
        for each in (*ALWAYS, *SINCE_8_5 * is_new, "ALTER TABLE t CACHE"):
            sql.rows(each)
        expected = state(sql, "old", "t")
        with sql.transaction() as transaction:
            end_ts = int(transaction.rows("SELECT @@tidb_current_ts")[0][0])
        copy_commits(tmp_path / "source" / "data", store)
    backup(store, tmp_path / "backups", end_ts=end_ts)

    what = RestoreRequest(BackupChoice(parse_storage(str(tmp_path / "backups"))), Path())
    with planning(what) as (_, plan):
        source = BackedUpTables(what, plan, Renames({"old": NEW}, {("old", "t"): (NEW, "u")}), ())
        stores = [StoreInfo(1, "", "", "", "", is_up=True, is_tiflash=False)]
        script = write_script(SettingsSql(source.settings, source.chosen, stores).parts())
    with (
        unistore(release, tmp_path / "target", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
    ):
        sql.rows(f"CREATE DATABASE {quoted(NEW)}")
        for each in source.chosen:
            sql.rows(create_statement(each.table, quoted(*each.new_name)))
        command = client, "--no-defaults", "-h127.0.0.1", f"-P{address.split(':')[1]}", "-uroot"
        done = subprocess.run(command, input=script.encode(), capture_output=True, check=False)
        assert (done.returncode, done.stderr) == (0, b""), done.stderr.decode()
        assert state(sql, NEW, "u") == expected
        sql.rows(f"USE {quoted(NEW)}")
        plan = sql.rows(f"EXPLAIN {QUERY.format('u', '', 5, 1)}")
        assert (sql.rows("SELECT @@last_plan_from_binding")[0][0], "index:k" in str(plan)) == (
            1,
            True,
        )
