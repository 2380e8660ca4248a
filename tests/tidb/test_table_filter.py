from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.tidb.table_filter import TableFilter


@pytest.mark.parametrize(
    ("rules", "taken", "left"),
    [
        (["shop.orders"], ["Shop.ORDERS"], ["shop.orders2", "shops.orders", "x.shop.orders"]),
        (["*.*", "!*.secret"], ["a.b"], ["a.secret"]),
        (["!*.secret"], [], ["a.b", "a.secret"]),
        (["db[0-9].t?"], ["db7.tx"], ["db.tx", "db77.tx", "db7.t", "db7.txx"]),
        (["db[!0-9].*"], ["dbx.t"], ["db1.t"]),
        (["db[^a].*"], ["db^.t", "dba.t"], ["dbb.t"]),
        (["a$b.c_d"], ["a$b.c_d"], ["a.c_d", "ab.c_d"]),
        (['"a.b"."c""d"'], ['a.b.c"d'], ["a.b.c"]),
        (["`a b`.*"], ["a b.c"], ["ab.c"]),
        ([r"a\.b.*"], ["a.b.c"], ["a.c", "axb.c"]),
        ([r"/^db\d{2,}$/./^t/"], ["db12.tab"], ["db1.tab", "db12.a"]),
        (["/b/.x"], ["abc.x"], ["ac.x"]),
        ([r"/a\/b/.x"], ["a/b.x"], ["ab.x"]),
        (["größe.*"], ["GRÖßE.x"], ["grosse.x"]),
        (["employees.*", "!*.dep*", "*.departments"], ["employees.a", "else.departments"], ["e.a"]),
        (["", "  # nothing", " a.b "], ["a.b"], ["a.c"]),
    ],
)
def test_filters_select_the_same_tables_as_in_br(
    rules: list[str], taken: list[str], left: list[str]
) -> None:
    table_filter = TableFilter.parse(rules)

    def takes(name: str) -> bool:
        quoted = [name.rpartition(".")] if name.count(".") > 1 else [name.partition(".")]
        [(database, _, table)] = quoted
        return table_filter.takes(database, table)

    assert [name for name in taken if not takes(name)] == []
    assert [name for name in left if takes(name)] == []


@pytest.mark.parametrize(
    "rule",
    [
        "shop",
        "shop.",
        ".orders",
        "a.b.c",
        "a-b.c",
        '"a.b',
        '"a"b.c',
        "/a.b",
        "/(/.b",
        "a[b.c",
        "a.b\\",
        r"a\n.b",
        "a.b c",
        "@there is none",
    ],
)
def test_an_invalid_filter_rule_is_refused(rule: str) -> None:
    with pytest.raises(UsageError, match="--filter"):
        TableFilter.parse([rule])


def test_rules_can_be_read_from_a_file(tmp_path: Path) -> None:
    rules = tmp_path / "rules"
    rules.write_text("# all but logs\n*.*\n\n!*.log\n")
    table_filter = TableFilter.parse([f"@{rules}", "x.log"])
    assert table_filter.takes("a", "b")
    assert not table_filter.takes("a", "log")
    assert table_filter.takes("x", "log")
    rules.write_text(f"@{rules}\n")
    with pytest.raises(UsageError, match="line 1"):
        TableFilter.parse([f"@{rules}"])


@pytest.mark.parametrize(
    ("rules", "recorded"),
    [
        (["!a.b", " Shop.* ", "# note", "`shop`.*", '"CRM".T'], ("crm.t", "shop.*")),
        (["a.*", "!a.y", "!a.x", "a.x"], ("a.*", "!a.x", "!a.y", "a.x")),
        ([r"A\-b.`c``D `", '"*".?X[A-z]'], ("`*`.?x[A-z]", "`a-b`.`c``d `")),
        ([r"/^\D.x/.T\.*"], (r"/^\D.x/.t\.*",)),
    ],
)
def test_equivalent_filters_are_recorded_alike(rules, recorded):
    assert TableFilter.parse(rules).recorded == recorded
    assert TableFilter.of_recorded(recorded).recorded == recorded


def test_filter_file_is_recorded_by_its_rules(tmp_path):
    path, seen = tmp_path / "rules", set()
    path.write_text("b.*\na.*\n")
    assert TableFilter.parse([f"@{path}"]).recorded == ("a.*", "b.*")
    for last in "xy":
        path.write_text("".join(f"a.{'t' * 500}{n}\n" for n in range(20)) + f"a.{last}")
        seen.add(recorded := TableFilter.parse([f"@{path}"]).recorded)
        assert (len(recorded), TableFilter.of_recorded(recorded)) == (2, None)
        assert TableFilter.parse(recorded).recorded == recorded
    assert len(seen) == 2
