"""Has keys of TiDB's tables shown by their names, as a backup knows them."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError
from bkctl.ui.terminal import table_names as naming

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.url import StorageSpec


def know_tables(spec: StorageSpec, name: str, cipher: Cipher | None = None) -> None:
    """Show keys by the names that tables have in a finished backup, from here on.

    Where they cannot be read, keys are shown by numbers: what is to be said of them is no less.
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
            # Here are those, too, that are not in the backup as a whole, or in one it builds on.
            names = TableNames.of(open_chain(storage, name, cipher=cipher).tables())
            if names.tables:
                naming.use(names)
