"""`restore --tidb` saves all SQL that it leaves to the user in one private file."""

import shutil
from pathlib import Path

import pytest

from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from tests.support.restore.settings_backup import made as made
from tests.support.restore.tables import in_use, restore
from tests.tidb.made import name_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]

ORDERS, PARTS = "ALTER TABLE `new`.`orders`", "ALTER TABLE `new`.`parts`"
QUERY = "SELECT /*+ use_index(`orders` `k`)*/ `orders`.`v` FROM `new`.`orders` WHERE `v` = 1"


def test_the_file_has_every_setting_under_the_new_names(made, tmp_path):
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql, "--filter", "shop.*", "--rename", "shop=new", "--json")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    saved, ttl = Path(done.document["sql_file"]), Path(done.document["ttl_file"])
    assert {each.stat().st_mode & 0o777 for each in (saved, ttl)} == {0o600}
    assert ttl.read_text() == f"{ORDERS} TTL_ENABLE='ON';\n"
    lines = saved.read_text().splitlines()
    assert [each for each in lines if not each.startswith("--")] == [
        f"{ORDERS} TTL_ENABLE='ON';",
        "CREATE PLACEMENT POLICY IF NOT EXISTS `five` FOLLOWERS=4;",
        "ALTER DATABASE `new` PLACEMENT POLICY=`five`;",
        f"{ORDERS} PLACEMENT POLICY=`five`;",
        f"{ORDERS} AFFINITY='table';",
        f"SET @bkctl = 'CREATE GLOBAL BINDING FOR {QUERY} USING {QUERY}';",
        "PREPARE bkctl FROM @bkctl;",
        "EXECUTE bkctl;",
        "CREATE RESOURCE GROUP IF NOT EXISTS `Night` RU_PER_SEC=9 PRIORITY=LOW BURSTABLE;",
        f"{ORDERS} CACHE;",
    ]
    assert {
        "-- CREATE PLACEMENT POLICY IF NOT EXISTS `s``sd` CONSTRAINTS='[+disk=ssd]';",
        f"-- {PARTS} PARTITION `P1` PLACEMENT POLICY=`s``sd`;",
        f"-- {PARTS} SET TIFLASH REPLICA 2 LOCATION LABELS 'zone';",
        "-- SET @bkctl = 'SET BINDING DISABLED FOR SELECT 1 FROM `new`.`parts` JOIN `other`.`t`';",
    } <= {*lines}
    assert not [each for each in lines if "SELECT 2" in each or "SELECT 3" in each]


def test_one_table_gets_only_its_own_settings(made, tmp_path):
    options = "--filter", "shop.orders", "--rename", "shop.orders=shop.old"
    made = made._replace(models=[made.models[0] | {"name": name_of("old")}])
    with in_use(made, tmp_path) as (cluster, _, sql):
        planned = restore(made, cluster, sql, *options, "--dry-run", "--json")
        done = restore(made, cluster, sql, *options)
    assert (planned.document["sql_file"], done.code) == (None, 0), done.stderr
    saved = Path(done.stdout.split()[-1])
    text = saved.read_text()
    assert [*saved.parent.glob(saved.name.replace("after-restore", "*"))] == [saved]
    assert "ALTER TABLE `shop`.`old` PLACEMENT POLICY=`five`;" in text
    assert "SELECT /*+ use_index(`old` `k`)*/ `old`.`v` FROM `shop`.`old` WHERE" in text
    assert not [each for each in ("DATABASE", "RESOURCE", "s``sd", "orders") if each in text]


@pytest.mark.parametrize("is_missing", [False, True])
def test_damaged_bindings_do_not_withhold_a_table(made, tmp_path, is_missing):
    made = made._replace(repository=shutil.copytree(made.repository, tmp_path / "backups"))
    with open_storage(parse_storage(str(made.repository))) as storage:
        files = open_chain(storage).newest[1].files
    own = max(files, key=lambda each: each.start_key)  # The bindings have the last Region.
    (path,) = made.repository.rglob(Path(own.name).name)
    path.unlink()
    if not is_missing:
        path.write_bytes(bytes(own.size))
    with in_use(made, tmp_path) as (cluster, _, sql):
        # Any missing file stops the planning of a restore.
        options = ["--skip-damaged"] * is_missing
        done = restore(made, cluster, sql, "--filter", "shop.orders", *options)
    assert (done.code, "cannot read which" in done.stderr) == (0, True), done.stderr
