"""Reconstructs table and partition attributes from TiDB's DDL history.

`ALTER TABLE … ATTRIBUTES` creates a Region label rule in PD and leaves nothing in the table's
schema. The only trace in a backup is the finished DDL job, which has the text of the statement but
usually not its parsed arguments. So the history is replayed: attributes belong to a physical table
ID, follow it through renames and partition exchanges, and move to the new ID on truncation.

Source: TiDB's ddl and meta/model packages.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec
from msgspec import Struct, field, structs

from bkctl.tidb.schema.ddl_jobs import HISTORY
from bkctl.tidb.schema.meta_reader import Records
from bkctl.tidb.schema.table_info_header import TableHead
from bkctl.tidb.tablecodec import hash_range
from bkctl.user_data import private

_SET_ON_TABLE, _SET_ON_PARTITION, _EXCHANGE_PARTITION = 49, 50, 42
_TRUNCATIONS = frozenset({11, 23})
"""Of a table and of a partition. After other jobs that assign new IDs, TiDB shows no attributes."""
_SUCCEEDED = frozenset({4, 6})

_JOB_TYPE = re.compile(rb'"type":(\d+)')
_TOKEN = re.compile(
    r"""(?P<comment>/\*(?!T?!).*?\*/|(?:--\s|\#)[^\n]*)"""
    r"""|`(?:[^`]|``)*`|'(?:[^'\\]|\\.|'')*'|"(?:[^"\\]|\\.|"")*"|[\w$]+""",
    re.DOTALL,
)
_ESCAPES = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a"}


class Attributes(Struct, frozen=True):
    """The attributes that `ALTER TABLE … ATTRIBUTES` set on a table or partition.

    For a partition, `partition` is its name in lower case.
    """

    table_id: int
    partition: str
    text: str


class _Result(Struct, frozen=True):
    table: TableHead | None = field(name="TableInfo", default=None)


class _AttributesJob(Struct, frozen=True):
    type: int
    state: int
    table_id: int
    query: str
    binlog: _Result | None = None


def read_attributes(records: Records, report: Callable[[str], None]) -> dict[int, Attributes]:
    """Replay TiDB's DDL history, and return the ATTRIBUTES of each table and partition by its ID.

    The result may include dropped tables. `report` receives a message for each relevant DDL job
    that cannot be interpreted.
    """
    found: dict[int, Attributes] = {}
    for _, value in records(*hash_range(HISTORY)):
        # A job's own type precedes any other. Most jobs are skipped without being parsed.
        match = _JOB_TYPE.search(value)
        kind = int(match[1]) if match else 0
        changes_ids = bool(found) and (kind in _TRUNCATIONS or kind == _EXCHANGE_PARTITION)
        if kind not in (_SET_ON_TABLE, _SET_ON_PARTITION) and not changes_ids:
            continue
        try:
            job = msgspec.json.decode(value, type=_AttributesJob)
        except (ValueError, msgspec.MsgspecError, RecursionError) as e:
            report(f"cannot read a DDL job that may have changed table attributes: {e}")
            continue
        if job.state not in _SUCCEEDED or job.binlog is None or job.binlog.table is None:
            continue
        if changes_ids:
            _follow_new_ids(found, job, job.binlog.table)
        elif not _apply_statement(found, job, job.binlog.table):
            report(f"cannot determine the table attributes that {private(repr(job.query))} set")
    return found


def _physical_ids(table: TableHead) -> dict[str, int]:
    """Map partition names, in lower case, to IDs; the empty name stands for the table itself."""
    return {"": table.id} | {each.name.lower(): each.id for each in table.partitions}


def _apply_statement(found: dict[int, Attributes], job: _AttributesJob, table: TableHead) -> bool:
    """Replay the `ALTER TABLE … ATTRIBUTES` statement of a DDL job.

    `found` maps table and partition IDs to their attributes so far, and is updated in place. Return
    False if the statement cannot be interpreted.
    """
    tokens = [match[0] for match in _TOKEN.finditer(job.query) if not match["comment"]]
    if len(tokens) < 3 or tokens[-2].upper() != "ATTRIBUTES":
        return False
    name, _, value = tokens[-3:]
    partition = _unquote(name).lower() if job.type == _SET_ON_PARTITION else ""
    physical_id = _physical_ids(table).get(partition)
    if physical_id is None:
        return False
    text = "" if value.upper() == "DEFAULT" else _unquote(value)
    if text:
        found[physical_id] = Attributes(table.id, partition, text)
    else:
        found.pop(physical_id, None)
    return True


def _follow_new_ids(found: dict[int, Attributes], job: _AttributesJob, table: TableHead) -> None:
    """Move table attributes to the new IDs that a TRUNCATE or EXCHANGE PARTITION job assigned.

    `found` maps table and partition IDs to their attributes, and is updated in place. `table` is
    the table as it is after the DDL job.
    """
    ids = _physical_ids(table)
    names = {physical_id: name for name, physical_id in ids.items()}
    for old_id, attributes in list(found.items()):
        if job.type != _EXCHANGE_PARTITION:
            if attributes.table_id == job.table_id and attributes.partition in ids:
                del found[old_id]
                found[ids[attributes.partition]] = structs.replace(attributes, table_id=table.id)
        elif old_id in names:
            found[old_id] = Attributes(table.id, names[old_id], attributes.text)
        elif attributes.table_id == table.id:
            found[old_id] = Attributes(old_id, "", attributes.text)


def _unquote(token: str) -> str:
    """Return the text of an identifier or a string literal."""
    quote = token[0]
    if quote == "`":
        return token[1:-1].replace("``", "`")
    if quote not in "'\"":
        return token
    return re.sub(
        rf"\\(.)|{quote}{quote}",
        lambda match: quote if match[1] is None else _ESCAPES.get(match[1], match[1]),
        token[1:-1],
        flags=re.DOTALL,
    )
