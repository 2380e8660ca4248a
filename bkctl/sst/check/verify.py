"""Verify an SST file of a backup and report all corruption in it.

Checksums do not cover every byte (the footer has none before format 6), nor the consistency between
blocks. In addition to the checks in `validation`, this module verifies that:

- the blocks are contiguous from the file's first byte to the footer;
- the footer has the exact form that RocksDB writes, and the format version in the properties.

Any single flipped bit is detected, with one exception: a change between format 4 and 5 in the
footer of a file without a format version property. These formats differ only in their filters.
"""

from __future__ import annotations

from collections.abc import Callable

from bkctl.errors import CorruptionError
from bkctl.sst.check.validation import USER_KEY_FORMAT, BlockRecords, SstCheck
from bkctl.sst.format.corruption import Damage, DamageList
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import FOOTER_SIZE
from bkctl.sst.format.properties import TableProperties
from bkctl.sst.read.reader import SstReader


def verify_sst(
    reader: SstSource,
    name: str,
    on_records: Callable[[BlockRecords], None] = lambda records: None,
    on_properties: Callable[[TableProperties], None] = lambda properties: None,
) -> list[Damage]:
    """Read an entire SST file and return all corruption found; the list is empty if it is valid.

    `on_records` receives the records of the valid data blocks, in batches and in file order.
    Corrupt blocks are skipped. Other exceptions from `reader`, and those from `on_records`,
    propagate. Range deletions, deletions and merge operands, which live stores have, count as
    corruption because a backup has none. `on_properties` is called last, if all blocks are valid.
    """
    damages = DamageList(name)
    try:
        sst = SstReader(reader, name)
    except CorruptionError as e:
        damages.add_error(max(0, reader.size - FOOTER_SIZE), e)
        return damages.all()
    check = SstCheck(sst, damages)
    check.check(on_records)
    footer = sst.footer
    for flaw in footer.flaws:
        damages.add(footer.offset, flaw)
    # If other corruption was found, these checks would only repeat it.
    if not damages:
        version = footer.format_version
        if sst.properties.index.user_keys != (version >= USER_KEY_FORMAT):
            damages.add(
                footer.offset,
                (
                    f"the SST file is corrupt: the footer says format version {version}, but the "
                    "index has another format"
                ),
            )
        for offset, what in check.gaps:
            damages.add(offset, what)
        on_properties(sst.properties)
    return damages.all()
