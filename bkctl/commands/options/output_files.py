"""The options of commands that make files: how, of what size, for whom."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.sizes_durations import size
from bkctl.process.files import access

if TYPE_CHECKING:
    from bkctl.sst.write.writer import Compression


class SstFiles(OptionGroup, frozen=True):
    """Files of the backup"""

    compression: Annotated[
        str, option("--compression", metavar="CODEC", help="zstd, lz4, snappy or none.")
    ] = "zstd"
    compression_level: Annotated[
        int | None,
        option("--compression-level", metavar="N", help="The codec's level; default: the fastest."),
    ] = None
    recompress: Annotated[
        bool,
        option(
            "--recompress",
            help="Compress all blocks anew, also those that could stay as they are stored.",
        ),
    ] = False
    sst_max_size: Annotated[
        str, option("--sst-max-size", metavar="SIZE", help="Plain bytes after which a file is cut.")
    ] = "144MiB"

    def codec(self) -> Compression:
        """How blocks are compressed; UsageError."""
        from bkctl.sst.write.writer import Compression

        return Compression(self.compression, self.compression_level, self.recompress)

    def max_size(self) -> int:
        """After how many plain bytes a file is cut; UsageError."""
        return size("--sst-max-size", self.sst_max_size)


def _use_group_readable(group_readable: bool) -> bool:
    if group_readable:
        access.let_group_read()
    return group_readable


GroupReadable = Annotated[
    bool,
    option(
        "--group-readable",
        callback=_use_group_readable,
        help="Let the group read what is made (0640, 0750); otherwise only its user can.",
    ),
]
