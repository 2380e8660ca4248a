"""A restored view can be read without its definer, and gives nobody else's privileges."""

import re
from pathlib import Path

import pytest

from tests.support.fake_cluster.sql import SqlProblem
from tests.support.restore.interruptions import running
from tests.support.restore.swapping import SwappingTidb
from tests.support.restore.tables import Made
from tests.support.take_backup import backup
from tests.support.tidb.accounts import LiveAccounts, user, write_accounts
from tests.tidb.stores import opened

ACCOUNTS = {"user": [user("root"), user("app"), user("maker")]}
VIEWS = {"a_outer": ("maker", "inner"), "inner": ("maker", "t"), "own": ("root", "t")}
AS_IN_BACKUP = dict.fromkeys(VIEWS, "DEFINER")
READABLE = {"a_outer": "INVOKER", "inner": "INVOKER", "own": "DEFINER"}


class TidbWithDefiners(SwappingTidb):
    """Checks a view's definer whenever a statement reads the view. Only root exists."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.security = {}
        self._accounts = LiveAccounts({"user": [user("root")]}, ACCOUNTS)

    def answer(self, statement):
        if re.match(r"SHOW COLUMNS|SELECT CAST|SELECT CURRENT_USER\(\), USER|\w+ USER ", statement):
            return self._accounts.answer(statement)
        if read := re.fullmatch(
            r"(?:SELECT 1|CREATE .*) FROM `shop`.`(\w+)`( LIMIT 0)?", statement
        ):
            self._read(read[1])
        rows = super().answer(statement)
        if made := re.search(r"SQL SECURITY (\w+) VIEW `shop`.`(\w+)`", statement):
            self.security[made[2]] = made[1]
            view = self.tables["shop", made[2]]["view"]
            self.alter(("shop", made[2]), view=view | {"view_security": int(made[1] == "INVOKER")})
        return rows

    def _read(self, name):
        if name in self.security:
            definer, table = VIEWS[name]
            self._read(table)
            if self.security[name] == "DEFINER" and definer != "root":
                raise SqlProblem(1356, "definer/invoker of view lack rights to use them")


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("views")
    store, tidb = opened(folder / "store")
    with store:
        write_accounts(tidb, ACCOUNTS)
        tidb.create_database("shop")
        models = [tidb.create_table("shop", "t", cache_table_status=0)]
        for name, (definer, table) in VIEWS.items():
            view = {"view_definer": {"Username": definer, "Hostname": "%"}}
            view["view_select"] = f"SELECT `id` AS `id`,`v` AS `v` FROM `shop`.`{table}`"
            models.append(tidb.create_table("shop", name, cache_table_status=0, view=view))
        end_ts = tidb.mark()
    backup(folder / "store", folder / "backups", end_ts=end_ts)
    return Made(folder / "backups", models)


@pytest.fixture
def site(made, tmp_path):
    with running(made, tmp_path) as site:
        site.tidb = TidbWithDefiners(site.cluster, made.models)
        site.sql.answer = site.tidb.answer
        yield site


def test_views_without_a_definer_use_the_privileges_of_their_readers(site):
    done = site.restore("--filter=shop.*")
    assert (done.code, site.tidb.security) == (8, READABLE)
    assert done.stderr.count("its definer 'maker'@'%' is missing") == 2
    saved = Path(done.document["sql_file"]).read_text()
    assert len(re.findall("-- CREATE OR REPLACE .*`maker`.* SQL SECURITY DEFINER", saved)) == 2

    again = site.restore("--filter=shop.*", "--replace")
    assert (again.code, "warning" in again.stderr, site.tidb.security) == (0, False, READABLE)


@pytest.mark.parametrize(
    ("accounts", "code", "security"), [("maker", 0, AS_IN_BACKUP), ("app", 8, READABLE)]
)
def test_a_definer_that_the_same_command_restores_is_kept(site, accounts, code, security):
    done = site.restore("--filter=shop.*", "--accounts", accounts)
    assert (done.code, site.tidb.security) == (code, security), done.stderr


def test_a_resumed_restore_checks_the_views_of_the_earlier_run(site):
    assert site.interrupt(lambda each: "VIEW `shop`.`inner`" in each, "--filter=shop.*").code == 1
    done = site.restore("--filter=shop.*", "--resume")
    assert (done.code, site.tidb.security) == (8, READABLE), done.stderr
