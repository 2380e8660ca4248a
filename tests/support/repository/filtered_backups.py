"""Describe backups of some tables for a retention policy."""

from bkctl.repository.backup_dir.table_scope import ScopedTable, TableScope
from tests.support.repository.schedules import backup


def of_tables(end, *names, **more):
    tables = tuple(ScopedTable(name[0], 1, name[1], ord(name[1])) for name in names)
    scope = TableScope(tuple(sorted({name[0] for name in names})), tables)
    return backup(f"{end}", None, end, br_tables=scope, **more)
