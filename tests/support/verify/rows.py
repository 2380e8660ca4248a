"""The definition and the keys of a table whose rows are verified."""

from tests.tidb import made

TABLE, ROWS = 100, 200


def row_key(handle):
    return made.row_key(TABLE, made.number(handle))


def entry_key(value, handle):
    return made.index_key(TABLE, 1, b"\3" + made.number(value) + b"\3" + made.number(handle))


def definition():
    index = {"id": 1, "idx_name": made.name_of("by_a"), "state": made.PUBLIC}
    index["idx_cols"] = [{"name": made.name_of("a"), "offset": 0, "length": -1}]
    table = {"id": TABLE, "name": made.name_of("orders"), "state": made.PUBLIC}
    return table | {"cols": [made.column(1, "a", kind=8)], "index_info": [index]}
