"""Load table names from a backup, so that messages can show TiDB keys by table name."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError
from bkctl.ui.terminal import table_names as naming

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.read.lost_keys import TablesByKey
    from bkctl.storage.url import StorageSpec


def tables_by_key() -> TablesByKey:
    """Return a lookup by key range of the loaded table names; it is empty with `--redact`."""
    from bkctl.ui.reports.lost_rows import known_tables

    return known_tables()


def load_table_names(spec: StorageSpec, name: str, cipher: Cipher | None = None) -> None:
    """Load the table names of a finished backup, so that later output shows them in keys.

    If the names cannot be read, keys are shown with table IDs instead.
    """
    from bkctl.repository.catalog.listing import open_backup
    from bkctl.repository.read.chain_reader import open_chain
    from bkctl.repository.read.details import named_tables
    from bkctl.storage.url import open_storage
    from bkctl.tidb.schema.table_names import TableNames

    naming.use(None)
    with contextlib.suppress(BkctlError), open_storage(spec) as storage:
        backup_dir = open_backup(storage, name)
        meta = backup_dir.read_meta()
        naming.use(named_tables(backup_dir, meta))
        if not meta.raw_ranges:
            # The chain also knows tables that are only partly backed up, or only in a base backup.
            names = TableNames.of(open_chain(storage, name, cipher=cipher).tables())
            if names.tables:
                naming.use(names)
