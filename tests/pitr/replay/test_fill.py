"""Tests of which tables an older backup can fill after MODIFY COLUMN."""

import json

import pytest

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.write import PUT
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.fill import match_tables
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.values.decode_column import LONG, LONGLONG
from bkctl.user_data import unmarked
from tests.tidb import made
from tests.tidb.sql_values import signed

BIGINT, INT = (made.column(2, "v", 0, kind) for kind in (LONGLONG, LONG))
VARCHAR, CHAR = (made.column(2, "v", 0, kind) for kind in (15, 254))
SMALL, LARGE = signed(5).row, signed(5_000_000_000).row


def table(column):
    document = made.table_info(100, "t", cols=[made.column(1, "id", 3, LONG), column])
    return read_table(DatabaseInfo(1, "d", {}), json.dumps(document).encode())


def key(handle):
    return made.row_key(100, made.number(handle))


def match(old, new, values, holes=ALL_KEYS):
    """Match a table whose older rows have `values` in the column; None is not stored."""

    def versions(keys):
        for n, value in enumerate(values):
            if key(n) in keys:
                yield LogVersion(key(n), 1, 1, PUT, made.row_v2({2: value} if value else {}))

    return match_tables([table(new)], [table(old)], holes, versions)


@pytest.mark.parametrize(
    ("old", "new", "good", "bad"),
    [
        (BIGINT, INT, SMALL, LARGE),
        (BIGINT, BIGINT | {"changing_type": INT["type"]}, SMALL, LARGE),
        (BIGINT, INT | {"origin_default": "7"}, SMALL, None),
        (VARCHAR, CHAR, b"a", b"a "),
    ],
)
def test_modified_table_is_filled_only_if_its_lost_rows_fit(old, new, good, bad):
    assert not match(old, new, [good, good]).refused
    assert not match(old, new, [good, bad], KeySet.of([KeyRange(key(0), key(1))])).refused
    found = match(old, new, [good, bad])
    assert key(0) in found.refused
    assert "table d.t: not filled: column 'v' was modified" in unmarked(found.reasons[0])


def test_rows_of_a_widened_table_are_not_read():
    assert not match(INT, BIGINT, [b"no integer at all"]).refused


def test_row_that_cannot_be_checked_is_not_filled():
    assert "cannot be checked" in match(BIGINT, INT, [b"no integer at all"]).reasons[0]
