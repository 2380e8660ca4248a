"""Proves an SST file of a backup whole, or tells all that is wrong with it.

Checksums alone do not cover every byte (the footer before format 6 has none) nor what the blocks
say of each other. So besides what `soundness` checks this sees that

- the blocks lie side by side from the file's first byte to the footer;
- the footer is in the one form that RocksDB writes, of the format that the properties show.

A single flipped bit is found wherever it is, but for one: between format 4 and 5 in the footer of
a file whose writer did not note its format among the properties. The two differ in filters only.
"""

from __future__ import annotations

from bkctl.errors import CorruptionError
from bkctl.sst.check.validation import USER_KEY_FORMAT, EntriesCallback, SstCheck
from bkctl.sst.format.corruption import Damage, DamageList
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import FOOTER_SIZE
from bkctl.sst.read.reader import SstReader


def verify_sst(
    reader: SstSource, name: str, on_entries: EntriesCallback | None = None
) -> list[Damage]:
    """Read all of an SST file and return what is wrong with it; an empty list if nothing is.

    `on_entries` is given (offset, user keys, values) of each sound data block, in key order; a
    CorruptionError it raises counts as damage of that block. A damaged block is skipped. Raises
    only what `reader` and `on_entries` raise otherwise. Files with range deletions, deletions or
    merge operands, as live stores have them, count as damaged: a backup has none.
    """
    damages = DamageList(name)
    try:
        sst = SstReader(reader, name)
    except CorruptionError as e:
        damages.add_error(max(0, reader.size - FOOTER_SIZE), e)
        return damages.all()
    check = SstCheck(sst, damages, on_entries=on_entries)
    check.check()
    footer = sst.footer
    for flaw in footer.flaws:
        damages.add(footer.offset, flaw)
    # Of a file with other damage this would say nothing new.
    if not damages:
        version = footer.format_version
        if sst.properties.index.user_keys != (version >= USER_KEY_FORMAT):
            damages.add(footer.offset, f"the footer says format {version}, the index another")
        for offset, what in check.gaps:
            damages.add(offset, what)
    return damages.all()
