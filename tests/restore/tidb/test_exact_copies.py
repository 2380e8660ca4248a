"""ADMIN CHECK TABLE is skipped only where the comparison with the backup finds the same bugs."""

import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.restore.tidb.loading import load, rewrite_worker, soundness, verify
from bkctl.restore.tidb.objects import backed_up_tables
from bkctl.tidb.rewrite import id_mapping
from bkctl.tidb.rewrite.rewrite_entries import EntryIds
from bkctl.tidb.values.supported_features import read_known_model
from tests.support.inline_execution import inline
from tests.support.restore.bugs import plant
from tests.support.restore.tables import Made, in_use, restore
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import column, index, index_key, name_of, number, partitioned, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ID, VALUE = column(1, "id", 515, 8), column(2, "v") | {"offset": 1}
INEXACT = {
    "renumbered": {"cols": [ID, VALUE | {"id": 4}], "max_col_id": 4},
    "narrowed": {"cols": [ID, VALUE], "max_col_id": 3},
    "filled": {"cols": [ID, VALUE | {"origin_default": "a"}]},
    "filtered": {"index_info": [index(1, "iv") | {"partial_condition_expr_string": "`id` > 1"}]},
}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Back up `exact`, whose partitions and indexes get new IDs, and empty inexact tables."""
    folder = tmp_path_factory.mktemp("exact")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        parts = partitioned([tidb.new_id(), tidb.new_id()])
        plain = {"cols": [ID, VALUE], "max_col_id": 2, "index_info": [index(5, "a"), index(3, "b")]}
        models = [tidb.create_table("shop", "exact", partition=parts, **plain)]
        models += (tidb.create_table("shop", name, **plain | own) for name, own in INEXACT.items())
        everywhere = plain | {"index_info": [index(1, "iv", is_global=True)]}
        others = partitioned([tidb.new_id(), tidb.new_id()])
        models.append(tidb.create_table("shop", "global", partition=others, **everywhere))
        for handle in range(20):
            part, value = parts["definitions"][handle % 2]["id"], b"v%02d" % handle
            tidb.put(row_key(part, number(handle)), row_v2({2: value}))
            tidb.put(index_key(part, 5, b"\1" + value + b"\3" + number(handle)), b"0")
            tidb.put(index_key(part, 3, b"\1" + value), number(handle))
        store.set_regions([(2, b"", b"", 1)])
        store.write_region_map(folder / "store.regions.json")
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    return Made(folder / "backups", models)


def checks_of(made, folder, *options):
    """Restore, and return the checks that are reported for each table, and that have run."""
    with in_use(made, folder) as (cluster, _, sql):
        done = restore(made, cluster, sql, "--json", *options)
    assert done.code == 0, done.stdout + done.stderr
    found = {each["name"].split(".")[1]: each["checks"] for each in done.document["tables"]}
    sent = " ".join(each for each in sql.statements if each.startswith("ADMIN CHECK TABLE"))
    assert all((f"`{name}_" in sent) == ("admin_check" in own) for name, own in found.items())
    return found


@pytest.mark.parametrize(
    ("options", "exact", "others"),
    [
        ((), ["comparison"], ["comparison", "admin_check"]),
        (("--verify",), ["comparison", "admin_check"], ["comparison", "admin_check"]),
        (("--no-verify",), [], []),
    ],
)
def test_only_an_exact_copy_is_checked_once(made, tmp_path, options, exact, others):
    expected = {"exact": exact} | dict.fromkeys((*INEXACT, "global"), others)
    assert checks_of(made, tmp_path, *options) == expected


def test_the_summary_names_the_checks(made, tmp_path):
    with in_use(made, tmp_path) as (cluster, _, sql):
        summary = restore(made, cluster, sql).stdout
    assert "checked 1 table by the comparison with the backup\n" in summary
    assert "checked 5 tables by the comparison with the backup and ADMIN CHECK TABLE\n" in summary


@pytest.mark.parametrize("own", [{}, {"generated_expr_string": "`id` + 1"}])
def test_a_table_with_a_virtual_column_is_no_exact_copy(made, own):
    table = read_known_model(made.models[0] | {"cols": [ID, VALUE | own]})
    assert verify._is_exact_copy(table, table) == (not own)


def test_a_backup_that_may_lack_its_last_commits_is_checked(made, tmp_path, monkeypatch):
    plant(monkeypatch, soundness, "recovery_point", lambda ts: ts - 1)
    assert "admin_check" in checks_of(made, tmp_path, "--filter", "shop.exact")["exact"]


def test_an_index_that_is_created_on_another_column_is_checked(made, tmp_path, monkeypatch):
    write = LivingTidb._write

    def write_wrongly(tidb, database, info):
        info["index_info"][0]["idx_cols"][0] |= {"name": name_of("id"), "offset": 0}
        write(tidb, database, info)

    monkeypatch.setattr(LivingTidb, "_write", write_wrongly)
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        tidb.problem = "data inconsistency"
        assert restore(made, cluster, sql, "--filter", "shop.exact").code == 5


def reversed_values(values):
    return ByteStrings.of(values.tolist()[::-1])


def with_last(values):
    *first, last = values.tolist()
    return ByteStrings.of([*first, last[:-1] + bytes([last[-1] ^ 1])])


def exchanged(parts, first, second):
    """Give two parts each other's new IDs. They are sorted as 2 indexes and the rows, twice."""
    parts[first], parts[second] = (
        replace(parts[one], new=parts[other].new)
        for one, other in ((second, first), (first, second))
    )
    return parts


BUGS = {
    "rows exchange values": (id_mapping, "without_checksums", reversed_values),
    "a row is changed": (id_mapping, "without_checksums", with_last),
    "entries exchange values": (EntryIds, "renumber", reversed_values),
    "an entry's value is changed": (EntryIds, "renumber", with_last),
    "a key is changed": (id_mapping.MovedPart, "moved_keys", with_last),
    "an index is not moved": (id_mapping, "_stored_indexes", lambda found: list(found)[1:]),
    "a slice is lost": (load, "_spans", lambda spans: list(spans)[1:]),
    "indexes exchange IDs": (backed_up_tables, "moved_parts", lambda e: exchanged(e, 0, 1)),
    "entries get another partition": (
        backed_up_tables,
        "moved_parts",
        lambda e: exchanged(e, 0, 3),
    ),
    "rows get another partition": (backed_up_tables, "moved_parts", lambda e: exchanged(e, 2, 5)),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_comparison_alone_finds_a_bug_in_an_exact_copy(made, tmp_path, monkeypatch, bug):
    monkeypatch.setattr(verify, "_SAMPLED_PAIRS", 2)
    plant(monkeypatch, *BUGS[bug])
    assert_is_found(made, tmp_path)


def test_the_comparison_alone_finds_an_entry_that_is_written_wrongly(made, tmp_path, monkeypatch):
    def write(host, job, batches, usual=rewrite_worker._write):
        spoiled = (replace(each, values=with_last(each.values)) for each in batches)
        usual(host, job, batches if job.part.has_rows else spoiled)

    monkeypatch.setattr(verify, "_SAMPLED_PAIRS", 2)
    monkeypatch.setattr(rewrite_worker, "_write", write)
    assert_is_found(made, tmp_path)


def assert_is_found(made, folder):
    with in_use(made, folder) as (cluster, tidb, sql):
        done = restore(made, cluster, sql, "--filter", "shop.exact", "--jobs", "1")
    assert (done.code, ("shop", "exact") in tidb.tables) == (5, False), done.stdout + done.stderr
    assert "differ from the backup" in done.stdout + done.stderr
    assert not any(each.startswith("ADMIN CHECK") for each in sql.statements)
