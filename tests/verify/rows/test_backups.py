"""`verify --level rows` finds seeded faults in backups whose checksums are valid."""

import json
import random
import struct

import pytest

from bkctl.tidb.tablecodec import TablePart
from tests.support.br.archives import BrArchive, schema
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.row_faults import RealTable, write_archive
from tests.support.soak import rounds
from tests.support.verify.rows import ROWS, TABLE, definition, entry_key, row_key
from tests.tidb import made

pytestmark = pytest.mark.usefixtures("one_process")

FAULTS = ("missing_entry", "missing_row", "wrong_entry", "extra_entry")


def intact(chance):
    values = {handle: chance.randrange(-(10**9), 10**9) for handle in range(1, ROWS + 1)}
    rows = {row_key(h): made.row_v2({1: struct.pack("<q", v)}) for h, v in values.items()}
    return values, rows, {entry_key(v, h): b"0" for h, v in values.items()}


def verify(folder, rows, entries, *options, next_id=ROWS + 1):
    entry = schema("shop", "orders", TABLE)
    entry.table = json.dumps(definition() | {"auto_inc_id": next_id}).encode()
    archive = BrArchive(folder / "b", start_version=0, end_version=100)
    archive.meta.schemas.append(entry)
    for part, pairs in ((TablePart(TABLE, 1), entries), (TablePart(TABLE), rows)):
        records = [put(key, 50, value) for key, value in sorted(pairs.items())]
        archive.add("write", records, (part.prefix, part.end))
    archive.publish()
    return bkctl("verify", "--storage", folder / "b", "--level", "rows", "--jobs", 1, *options)


def test_an_intact_backup_is_valid(tmp_path):
    done = verify(tmp_path, *intact(random.Random(0))[1:], "--json")
    assert done.code == 0, done.stdout + done.stderr
    found = done.document["row_check"]
    assert (found["rows"], found["entries"], found["compared_indexes"]) == (ROWS, ROWS, 1)


@pytest.mark.parametrize("seed", range(rounds(4, 200)))
def test_a_fault_is_found_with_its_row(tmp_path, seed):
    chance, fault = random.Random(seed), FAULTS[seed % len(FAULTS)]
    values, rows, entries = intact(chance)
    handle = chance.choice(list(values))
    if fault == "missing_entry":
        del entries[entry_key(values[handle], handle)]
    elif fault == "missing_row":
        del rows[row_key(handle)]
    elif fault == "wrong_entry":
        rows[row_key(handle)] = made.row_v2({1: struct.pack("<q", values[handle] + 1)})
    else:
        entries[entry_key(values[handle] + 1, handle)] = b"0"
    done = verify(tmp_path, rows, entries, "--json")
    assert (done.code, done.document["status"]) == (5, "inconsistent")
    (found,) = done.document["row_check"]["mismatches"]
    assert (found["table"], found["index"], found["exact"]) == ("orders", "by_a", True)
    examples = [(each["fault"], each["row_key"]) for each in found["examples"]]
    assert examples == [(fault, row_key(handle).hex().upper())]


def test_many_faults_and_a_counter_end_with_remedies(tmp_path):
    _, rows, entries = intact(random.Random(0))
    done = verify(tmp_path, rows, dict([entries.popitem()]), next_id=ROWS)
    assert done.code == 5
    assert done.stdout.count("has no entry") == 5
    assert "ADMIN RECOVER INDEX `shop`.`orders` `by_a`;" in done.stdout
    assert (
        f"after a restore, run: ALTER TABLE `shop`.`orders` AUTO_INCREMENT = {ROWS + 1};"
        in done.stdout
    )


def test_an_undecodable_row_is_reported_without_names_if_redacted(tmp_path):
    _, rows, entries = intact(random.Random(0))
    rows[row_key(7)] = rows[row_key(7)][:-3]
    done = verify(tmp_path, rows, entries, "--redact")
    assert done.code == 5
    assert "does not decode" in done.stdout
    assert "orders" not in done.stdout + done.stderr


def test_a_prefix_index_keeps_the_entries_of_a_former_text_column(tmp_path):
    """TiDB changes TINYTEXT to VARCHAR in place. Only the latter's entries have restored data."""
    table = definition() | {"cols": [made.column(1, "a")], "auto_inc_id": 2}
    table["index_info"][0]["idx_cols"][0]["length"] = 4
    entry = made.index_key(TABLE, 1, b"\1" + made.eb(b"new") + b"\3" + made.number(1))
    for text, code in ((b"new york", 0), (b"news", 5)):
        pairs = {row_key(1): made.row_v2({1: text}), entry: b"0"}
        real = RealTable(json.loads(schema("shop").db), table, pairs)
        write_archive(folder := tmp_path / str(code), real, pairs)
        done = bkctl("verify", "--storage", folder, "--level", "rows", "--jobs", 1)
        assert done.code == code, done.stdout + done.stderr


def test_a_corrupt_schema_does_not_end_the_run(tmp_path):
    for name, database in (("a", b"{"), ("b", schema("shop").db)):
        archive = BrArchive(tmp_path / name, start_version=0, end_version=100)
        archive.meta.is_txn_kv = True
        archive.add("write", [put(made.meta_key(b"DBs", b"DB:2"), 50, database)], (b"", b""))
        archive.publish()
    done = bkctl("verify", "--storage", tmp_path, "--all", "--level", "rows", "--json")
    assert [(each["name"], each["status"]) for each in done.document] == [
        ("a", "failed"),
        ("b", "ok"),
    ]
    assert done.code == 1


@pytest.mark.parametrize("has_schemas", [False, True])
def test_unchecked_rows_are_no_pass_of_that_level(tmp_path, has_schemas):
    archive, part = BrArchive(tmp_path / "b", start_version=0, end_version=100), TablePart(TABLE)
    if has_schemas:
        entry = schema("shop", "orders", TABLE)
        entry.table = json.dumps(definition() | {"cols": 7}).encode()
        archive.meta.schemas.append(entry)
    archive.add("write", [put(row_key(1), 50, b"a")], (part.prefix, part.end))
    archive.publish()
    done = bkctl("verify", "--storage", tmp_path, "--level", "rows", "--jobs", 1, "--warnings-only")
    assert (done.code, "were not checked, because" in done.stderr) == (0, True)
    (chain,) = bkctl("status", "--storage", tmp_path, "--json").document["chains"]
    assert chain["verified"]["level"] == "deep"
