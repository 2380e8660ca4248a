"""Gives a finished SST file further properties: its data stays as it is, only its end is another.

data blocks, index, ...    as they are
properties, metaindex      those that were there stay, too, but nothing leads to them any more
properties, metaindex, footer    anew
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.sst.format.checksums import stored_checksum
from bkctl.sst.format.compression import NONE
from bkctl.sst.format.footer import BlockHandle, encode_footer, encode_handle
from bkctl.sst.read.reader import PROPERTIES, SstReader
from bkctl.sst.write.table_builder import meta_block

_EXTENSIBLE = range(1, 6)


class FileTail(Struct, frozen=True):
    """What a file has from `offset` on, in place of what is there."""

    offset: int
    content: bytes


def is_extensible(sst: SstReader) -> bool:
    """Whether a file's format allows for it; a rewritten one's does (`filter`)."""
    return sst.footer.format_version in _EXTENSIBLE


def ending_with(sst: SstReader, noted: Mapping[str, bytes]) -> FileTail:
    """The end that gives a file more properties; CorruptionError where the file is damaged."""
    footer = sst.footer
    index = footer.index
    if index is None or not is_extensible(sst):
        raise CorruptionError(f"{sst.name}: format {footer.format_version} cannot be extended")
    content = b""

    def add(entries: Mapping[str, bytes]) -> BlockHandle:
        nonlocal content
        plain = meta_block(sorted((name.encode(), value) for name, value in entries.items()))
        handle = BlockHandle(footer.offset + len(content), len(plain))
        stored = plain + bytes([NONE])
        content += stored + stored_checksum(footer.checksum_type, stored).to_bytes(4, "little")
        return handle

    properties = add({**sst.properties.user, **noted})
    blocks = {**sst.meta_blocks, PROPERTIES: properties}
    metaindex = add({name: encode_handle(handle) for name, handle in blocks.items()})
    content += encode_footer(footer.format_version, footer.checksum_type, metaindex, index)
    return FileTail(footer.offset, content)
