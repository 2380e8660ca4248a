"""Add table properties to a finished SST file by replacing only its footer.

data blocks, index, ...         unchanged
properties, metaindex           the old blocks remain, but are no longer referenced
properties, metaindex, footer   newly written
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
    """The bytes that replace the end of a file from `offset` on."""

    offset: int
    content: bytes


def is_extensible(sst: SstReader) -> bool:
    """Return whether table properties can be appended to this SST file.

    That is possible in format versions 1 to 5, which include all files that bkctl writes.
    """
    return sst.footer.format_version in _EXTENSIBLE


def tail_with_properties(sst: SstReader, noted: Mapping[str, bytes]) -> FileTail:
    """Return a new ending for an SST file that adds the entries of `noted` to its table properties.

    The caller writes the returned bytes in place of the file's footer. Raise CorruptionError if the
    file is corrupt or its SST format version is not 1 to 5.
    """
    footer = sst.footer
    index = footer.index
    if index is None or not is_extensible(sst):
        raise CorruptionError(
            f"{sst.name}: cannot add table properties: SST format {footer.format_version} cannot "
            "be extended (bkctl can extend only format versions 1 to 5)"
        )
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
