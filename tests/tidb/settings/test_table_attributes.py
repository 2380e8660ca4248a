"""Table and partition attributes are reconstructed from the DDL history."""

from __future__ import annotations

import pytest

from bkctl.tidb.settings.table_attributes import read_attributes
from tests.support.tidb.ddl_jobs import job
from tests.tidb.made import Json, partitioned, table_info

PLAIN = table_info(10, "t")
PARTITIONED = table_info(20, "p", partition=partitioned([21, 22]))


def replay(*jobs: bytes) -> tuple[dict[int, str], list[str]]:
    problems: list[str] = []
    found = read_attributes(lambda start, end: ((b"", each) for each in jobs), problems.append)
    return {physical_id: each.text for physical_id, each in found.items()}, problems


@pytest.mark.parametrize(
    ("clause", "expected"),
    [
        ("ATTRIBUTES 'merge_option=deny'", {10: "merge_option=deny"}),
        ('attributes = "a=b,c=d"; -- ATTRIBUTES DEFAULT', {10: "a=b,c=d"}),
        ("""ATTRIBUTES /* 'x' */ '"a=it''s",\\"b=#\\"'""", {10: '"a=it\'s","b=#"'}),
        ("ATTRIBUTES=default", {}),
        ("ATTRIBUTES ''", {}),
    ],
)
def test_the_last_successful_statement_sets_the_attributes(
    clause: str, expected: dict[int, str]
) -> None:
    assert replay(
        job(49, PLAIN, "ALTER TABLE t ATTRIBUTES 'old=1'"),
        job(49, PLAIN, f"ALTER TABLE `attributes` {clause}"),
        job(49, PLAIN, "ALTER TABLE t ATTRIBUTES 'cancelled=1'", state=5),
    ) == (expected, [])


def test_attributes_follow_exchanges_and_truncations() -> None:
    def with_ids(table_id: int, *ids: int) -> Json:
        return table_info(table_id, "p", partition=partitioned(list(ids)))

    assert replay(
        job(49, PLAIN, "ALTER TABLE t ATTRIBUTES 'from=t'"),
        job(49, PARTITIONED, "ALTER TABLE p ATTRIBUTES 'from=p'"),
        job(50, PARTITIONED, "ALTER TABLE p PARTITION `p1` ATTRIBUTES 'from=p1'"),
        job(42, with_ids(20, 21, 10), table_id=10),
        job(23, with_ids(20, 21, 30)),
        job(11, with_ids(40, 41, 42), table_id=20),
        job(11, table_info(50, "t"), table_id=22),
    ) == ({40: "from=p", 42: "from=t", 50: "from=p1"}, [])


def test_attributes_do_not_follow_a_table_that_is_repartitioned() -> None:
    found, _ = replay(
        job(49, PLAIN, "ALTER TABLE t ATTRIBUTES 'a=b'"), job(71, PARTITIONED, table_id=10)
    )
    assert PARTITIONED["id"] not in found


def test_jobs_that_cannot_be_interpreted_are_reported() -> None:
    found, problems = replay(job(49, PLAIN, "skip"), b'{"id":2,"type":50,')
    assert not found
    assert len(problems) == 2
