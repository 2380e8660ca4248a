"""Shows the form check the statements that no other test without a cluster sends or prints."""

import re
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from msgspec.structs import fields

from bkctl.clients.sql import StatementRejectedError
from bkctl.history.undo.execution import apply
from bkctl.history.undo.execution.locks import LOCK_SETTINGS
from bkctl.history.undo.execution.reloads import RELOADS
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.rules.time_zones import Image, Reversal, ZoneEvidence, ZoneFinder
from bkctl.history.undo.steps import Action, Step
from bkctl.restore.cluster.for_tidb import queued_jobs
from bkctl.restore.tidb import flashback
from bkctl.restore.tidb.objects import next_ids, publish_tables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.put_back import PutBack
from bkctl.restore.tidb.replacing import carry_over
from bkctl.restore.tidb.settings.omissions import OmittedSettings
from bkctl.restore.tidb.settings.settings_sql import SettingsSql
from bkctl.tidb.accounts.model import GRANT_OPTION, Account, AccountName, Grant, Login
from bkctl.tidb.accounts.statements import group_steps, lock_step, login_steps, privilege_steps
from bkctl.tidb.rewrite.expressions import Expressions
from bkctl.tidb.rewrite.write_rules import WriteRules, describe_full_counter, survives_in
from bkctl.tidb.schema import ddl, repair_statements
from bkctl.tidb.schema.sequences import restart_statements
from bkctl.tidb.schema.table_info import NO_DEFAULT, NOT_NULL, ForeignKey, Name, read_model
from bkctl.tidb.settings.placement_policies import PlacementPolicy
from bkctl.tidb.settings.resource_groups import QueryLimit, ResourceGroup
from bkctl.tidb.values import decode_column as kinds
from bkctl.user_data import unmarked
from tests.sql_forms.forms import statements_in
from tests.sql_forms.watch import note
from tests.tidb.made import PUBLIC, column, index, name_of, table_info

TABLE = "`d`.`t`"


def session(answer=()):
    """Return a session that reports its statements, and answers each with the same rows."""
    sql = Mock(rows=Mock(side_effect=lambda *query: note(*query) or answer))
    sql.run = sql.rows
    return sql


def model(**more):
    return read_model(table_info(7, "t", **more), "t")


def noted(statements):
    """Report statements, and return them as one text."""
    note(script := ";".join(statements))
    return script


def sent(sql):
    return ";".join(each.args[0] for each in sql.rows.call_args_list)


def check(name, **more):
    return {"constraint_name": name_of(name), "expr_string": "`id` > 0", "state": PUBLIC, **more}


def test_constant_statements_are_single_statements():
    fixed = LOCK_SETTINGS, publish_tables.ENABLE_CHECKS, flashback._ADD_SAFE_POINT
    note(script := ";".join([*fixed, *RELOADS.values()]))
    assert list(statements_in(script)) == [*fixed, *RELOADS.values()]


def test_an_undos_questions_about_live_tables():
    info = SimpleNamespace(database=SimpleNamespace(name="d"), name="t")
    assert LiveTables(session([("d", 7, "AUTO_RANDOM")])).next_id(info, ["AUTO_RANDOM"]) == 7
    assert LiveTables(session([("noon",)])).local_time == "noon"
    assert LiveTables(session([("+08:00", "UTC")])).time_zone == "+08:00"
    created = "\n) ENGINE=InnoDB /*T![ttl] TTL_ENABLE='ON' */"
    assert LiveTables(session([("ON", created)])).has_ttl_job(info)


def test_privileges_and_roles_are_granted_and_revoked():
    name, roles = AccountName("app", "%"), frozenset([AccountName("reader", "%")])
    objects = ("", "", ""), ("d", "", ""), ("d", "t", ""), ("d", "t", "c")
    grants = frozenset(Grant(*each, "SELECT") for each in objects)
    full = Account(
        name, grants=grants, dynamic={"BACKUP_ADMIN": True}, roles=roles, default_roles=roles
    )
    steps = [*privilege_steps(full), *privilege_steps(Account(name), full)]
    assert {each.sql.split()[0] for each in steps} == {"GRANT", "REVOKE", "SET"}
    note(";".join(sql for each in steps for sql in (each.sql, *each.fallback)))


def test_row_ids_are_raised_by_an_insert_that_is_rolled_back():
    sql, table = session(), read_model(table_info(7, "t"), "t")
    next_ids._raise_row_ids(sql, "`d`.`t`", table, 100)
    sql.rows.assert_any_call("INSERT IGNORE INTO `d`.`t` (`id`, _tidb_rowid) VALUES (1, 99)")


def test_a_dropped_partition_is_added_before_its_rows_are_put_back():
    def ranged(*bounds):
        parts = [{"id": n, "name": name_of(f"p{n}"), "less_than": [str(n)]} for n in bounds]
        partition = {"type": 1, "expr": "`id`", "enable": True, "definitions": parts}
        more = {"cols": [column(1, "id")], "index_info": [], "pk_is_handle": False}
        return read_model(table_info(7, "t", partition=partition, **more), "t")

    copy = ChosenTable(("d", "t"), ("d", "u"), {}, ranged(10, 20), partition_ids=(20,))
    sql = "; ".join(
        PutBack(session(), copy, "`d`.`u`", ranged(10), is_same_cluster=True).statements()
    )
    assert "ADD PARTITION (PARTITION `p20` VALUES LESS THAN (20))" in sql
    note(sql)


def test_rows_are_put_back_by_a_new_index_and_in_the_servers_time_zone():
    def answer(query):
        note(query)
        return [(1, 10**6, 10**6)] if "APPROX" in query else [("+02:00",)] * ("DISTINCT" in query)

    day = {"generated_expr_string": "date(`at`)", "generated_stored": True}
    columns = [column(1, "id", 3, kinds.LONGLONG), column(2, "v", 3)]
    columns += column(3, "at", 1, kinds.TIMESTAMP), column(4, "day", 1, kinds.DATE) | day
    key = index(1, "PRIMARY") | {"is_primary": True, "is_unique": True}
    key["idx_cols"].insert(0, {"name": name_of("id"), "offset": 0})
    table = model(cols=columns, index_info=[key], pk_is_handle=False, is_common_handle=True)
    sql = MagicMock(rows=answer, server_zone="Europe/Berlin")
    copy = ChosenTable(("d", "t"), ("d", "u"), {}, table)
    script = noted(PutBack(sql, copy, "`d`.`u`", table, is_same_cluster=True).statements())
    assert "ADD INDEX IF NOT EXISTS" in script
    assert "SET time_zone = 'Europe/Berlin'" in script
    assert "SET time_zone = '+02:00'" in script


def test_an_undo_tries_conditions_in_time_zones():
    sql = session([(1,)])
    live = Mock(time_zone="+08:00", sql=Mock(transaction=lambda: nullcontext(sql)))
    condition = survives_in("'2024-10-27 00:30:00'", "@@time_zone")
    assert ZoneFinder(live).find([condition])[condition] == "+08:00"


@pytest.mark.parametrize(
    ("kind", "bounds"),
    [
        (ddl.RANGE, [{"less_than": ["1"]}, {"less_than": ["MAXVALUE"]}]),
        (ddl.LIST, [{"in_values": [["1"], ["2"]]}, {"in_values": [["DEFAULT"]]}]),
        (ddl.HASH, [{}, {}]),
        (ddl.KEY, [{}, {}]),
    ],
)
def test_an_undo_asks_for_the_partition_of_a_row(kind, bounds):
    parts = [{"id": n, "name": name_of(f"p{n}"), **each} for n, each in enumerate(bounds)]
    by = {"columns": [name_of("id"), name_of("v")]} if kind == ddl.KEY else {"expr": "`id`"}
    table = model(partition={"type": kind, "enable": True, "definitions": parts, **by})
    found = [Expressions(table).yields_partition(n, {"id": "1", "v": "'a'"}) for n in (0, 1)]
    assert len(set(found)) == 2
    noted(f"SELECT ({each}) AS c" for each in found)


def test_an_undo_checks_an_index_and_a_constraint_in_a_time_zone():
    day = column(2, "v", 1, kinds.DATE) | {"generated_expr_string": "date(`id`)"}
    more = {"index_info": [index(1, "i")], "constraint_info": [check("a")], "pk_is_handle": False}
    table = model(cols=[column(1, "id", 1, kinds.TIMESTAMP), day], **more)
    info = SimpleNamespace(database=SimpleNamespace(name="d"), name="t")
    history = Mock(definitions=[Mock(info=info, model=table)])
    expressions, no_entries = Expressions(table), Mock(find=Mock(return_value=None))
    row = Image(b"", "_tidb_rowid = 1", {"id": "'2024-10-27 00:30:00'"})
    evidence = ZoneEvidence(history, Mock(expressions=expressions), no_entries)
    conditions = evidence.condition(Reversal(None, row, None, None))
    assert "FORCE INDEX (`i`)" in conditions
    note(f"SELECT ({conditions}) AS c, ({expressions.passes(*table.constraints, row.values)}) AS c")


def test_an_undo_looks_for_a_partition_in_the_live_table():
    info = SimpleNamespace(database=SimpleNamespace(name="d"), name="t", partitions=[8])
    live = LiveTables(Mock(rows=session([(9,)]).rows, server="TiDB"))
    assert "ID 8" in live.describe_difference(Mock(id=8, definitions=[Mock(info=info)]))


def test_an_undo_compares_computed_values_of_every_type():
    numbers = kinds.LONGLONG, kinds.DECIMAL, kinds.FLOAT, kinds.DOUBLE, kinds.JSON, min(kinds.TEXTS)
    for kind in (*numbers, kinds.YEAR, kinds.DATE, kinds.TIME, kinds.DATETIME):
        computed = column(2, "v", 1, kind) | {"generated_expr_string": "`id`"}
        table = model(cols=[column(1, "id", 35, kinds.LONGLONG), computed])
        condition = Expressions(table).yields_index_value("v", 4, {"id": "1"}, "1")
        assert condition.endswith("<=> 1")
        note(f"SELECT ({condition}) AS c")


def test_an_undo_repeats_an_insert_that_computes_null_with_ignore():
    def run(statement):
        note(statement)
        if "IGNORE" not in statement:
            raise StatementRejectedError("a column cannot be null", 1048)
        return 1

    parts = [f"INSERT INTO {TABLE} (`id`, `v`) VALUES ", "(1, 2)"]
    step = Step(Action.INSERT, "d.t", TABLE, "`id` = 1", parts, "", (), "", may_be_strict=True)
    assert apply._run(Mock(run=run), step) is None


def test_check_constraints_get_their_names_back():
    sql, saved = session(), model(constraint_info=[check("a"), check("b", enforced=False)])
    found = model(constraint_info=[check("a"), check("spare")])
    assert not [*carry_over.add_checks_again(sql, TABLE, saved, found)]
    carry_over.drop_spare_checks(sql, TABLE, saved, found)
    assert sent(sql).endswith(f"NOT ENFORCED;ALTER TABLE {TABLE} DROP CHECK `spare`")


def test_special_indexes_are_rebuilt():
    unique = index(1, "u", is_global=True) | {"is_unique": True, "is_invisible": True}
    primary = index(2, "PRIMARY") | {"is_unique": True, "is_primary": True}
    hidden = index(3, "i") | {"is_invisible": True}
    table = model(index_info=[unique, primary, hidden], pk_is_handle=False)
    script = noted(repair_statements.rebuild_statements(table, TABLE, table.indexes))
    assert all(f"ALTER INDEX `u` {each}" in script for each in ("VISIBLE", "INVISIBLE"))


def test_duplicates_in_a_unique_index_are_listed():
    prefix = index(1, "u") | {"idx_cols": [{"name": name_of("v"), "offset": 1, "length": 4}]}
    table = model(index_info=[prefix, index(2, "w")])
    queries = (repair_statements.duplicates_query(table, TABLE, each) for each in table.indexes)
    assert noted(queries).count("HAVING COUNT(*) > 1") == 2


def test_an_auto_random_counter_is_raised():
    sql, table = session(), model(auto_random_bits=5, auto_rand_id=9)
    next_ids.raise_counters(sql, TABLE, table, model(auto_random_bits=5))
    assert sent(sql) == f"ALTER TABLE {TABLE} AUTO_RANDOM_BASE=9"
    assert "AUTO_RANDOM_BASE" in noted(repair_statements.raise_counter_statements(table, TABLE))


def test_a_dropped_default_is_dropped_again():
    table = model(cols=[column(1, "id", NOT_NULL), column(2, "v", NO_DEFAULT)])
    assert noted(ddl.default_statements(table, TABLE)).endswith("`v` DROP DEFAULT")


def test_foreign_keys_have_every_action():
    names = {"cols": [Name("v")], "ref_cols": [Name("id")]}
    keys = (ForeignKey(Name("f"), Name("p"), on_delete=n, on_update=n, **names) for n in range(6))
    assert noted(ddl.add_foreign_key(e, TABLE, "`d`.`p`") for e in keys).count("ON UPDATE") == 5


def test_a_sequence_is_wrapped_around():
    options = {"start": 2, "increment": 2, "min_value": 1, "max_value": 9, "cache_value": 1}
    options |= {"cycle": True, "cache": False}
    sequence = {f"sequence_{name}": value for name, value in options.items()}
    table = model(sequence=sequence, sequence_round=1, auto_inc_id=4)
    assert f"DO NEXTVAL({TABLE})" in noted(restart_statements(table, TABLE))


def test_vector_indexes_follow_their_replicas():
    vectors = [
        index(1, "a") | {"vector_index": {"distance_metric": "COSINE"}},
        index(2, "b") | {"vector_index": {"distance_metric": "L2"}, "comment": "near"},
    ]
    table = model(index_info=vectors, tiflash_replica={"Count": 1, "LocationLabels": ["a", "b"]})
    [part] = SettingsSql(OmittedSettings(), [ChosenTable(*[("d", "t")] * 2, {}, table)], ()).parts()
    assert noted(part.statements).count("ADD VECTOR INDEX") == 2


def test_resource_groups_have_every_query_limit():
    limits = (
        QueryLimit(exec_elapsed_time_ms=1000),
        QueryLimit(processed_keys=9, action=2, watch_type=1),
        QueryLimit(request_unit=9, action=3, watch_type=2, watch_duration_ms=1000),
        QueryLimit(1000, 9, 9, action=4, switch_group_name="default", watch_type=3),
    )
    groups = (ResourceGroup(n, Name(f"g{n}"), PUBLIC, 9, 16, 0, e) for n, e in enumerate(limits))
    assert noted(each.create_statement() for each in groups).count("QUERY_LIMIT") == 4


def test_placement_policies_have_every_option():
    regions = {"primary_region": "a", "regions": "a,b", "schedule": "EVEN"}
    roles = {e.name: "[+disk=ssd]" for e in fields(PlacementPolicy) if "_constraints" in e.name}
    roles |= {"learners": 1, "voters": 3, "survival_preferences": "[zone]"}
    for number, options in enumerate(({}, regions, roles)):
        policy = PlacementPolicy(number, Name(f"p{number}"), PUBLIC, **options)
        script = noted([policy.plain_create_statement(), policy.alter_statement()])
        assert all(script.count(f" {each.upper()}=") == 2 for each in options)


@pytest.mark.parametrize(
    "login",
    [
        Login(tls="SSL", lifetime=0, attempts=3, lock_days=-1),
        Login(tls="X509", attempts=3, lock_days=2, history=2, reuse_days=3),
        Login("tidb_auth_token", token_issuer="issuer"),
        Login(tls="CIPHER 'AES128-SHA' ISSUER '/O=a' SUBJECT '/O=b' SAN 'DNS:c'", token_issuer="i"),
        Login(is_expired=True, lifetime=9, attributes='{"team": null}'),
    ],
)
def test_logins_are_created_and_changed(login):
    account = Account(AccountName("app", "%"), login)
    for live, verb in ((None, "CREATE USER"), (Account(account.name), "ALTER USER")):
        steps = login_steps(account, live)
        assert noted(sql for each in steps for sql in (each.sql, *each.fallback)).startswith(verb)
    steps = (
        *login_steps(account, Account(account.name)),
        *group_steps(account, Account(account.name, resource_group="web")),
        lock_step(account),
    )
    statements = [sql for each in steps for sql in (each.sql, *each.fallback)]
    noted(statements)
    # TiDB would remove the requirement.
    assert all(" REQUIRE " in each for each in statements if each.startswith("ALTER USER"))


def test_the_grant_option_alone_is_granted_with_usage():
    account = Account(AccountName("app", "%"), grants=frozenset([Grant("", "", "", GRANT_OPTION)]))
    assert "GRANT USAGE" in noted(each.sql for each in privilege_steps(account))


def test_a_counter_in_a_generated_column_needs_a_setting():
    computed = column(2, "v", 1) | {"generated_expr_string": "`id`"}
    rules = WriteRules(model(cols=[column(1, "id", 515, kinds.LONGLONG), computed]))
    assert noted(f"SET SESSION {each}" for each in rules.create_settings)


def test_statements_within_advice():
    table = model(cols=[column(1, "id", 515, kinds.TINY)], auto_inc_id=200)
    [full] = describe_full_counter(table, TABLE)
    note(unmarked(full).partition("run: ")[2].replace("= N", "= 1"))
    assert "FORCE AUTO_INCREMENT" in full
    job = {"job_id": b"5", "job_meta": b'{"type": 4}', "id": b"5", "status": b"pending"}
    for describe in (queued_jobs._describe_ddl, queued_jobs._describe_import):
        [statement] = re.findall(r"and run ([A-Z ]+5)", describe(job).warning)
        note(statement)
