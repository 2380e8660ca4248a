"""Declare the options for the compression, size and permissions of output files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.sizes_durations import size
from bkctl.process.files import access

if TYPE_CHECKING:
    from bkctl.sst.write.writer import SstFormat


class SstFiles(OptionGroup, frozen=True):
    """Backup files

    The options that set the compression and maximum size of a backup's SST files.
    """

    compression: Annotated[
        str,
        option(
            "--compression",
            metavar="CODEC",
            help="Compression algorithm for SST files: zstd, lz4, snappy or none.",
        ),
    ] = "zstd"
    compression_level: Annotated[
        int | None,
        option(
            "--compression-level",
            metavar="N",
            help="Compression level (default: the algorithm's fastest level).",
        ),
    ] = None
    recompress: Annotated[
        bool,
        option(
            "--recompress",
            help=(
                "Recompress every SST data block. By default, blocks that need no changes "
                "are copied without recompression."
            ),
        ),
    ] = False
    sst_max_size: Annotated[
        str,
        option(
            "--sst-max-size",
            metavar="SIZE",
            help="Start a new SST file after this many uncompressed bytes.",
        ),
    ] = "144MiB"

    def format(self) -> SstFormat:
        """Return the SST files' compression and size limit; raise UsageError if invalid."""
        from bkctl.sst.write.writer import Compression, SstFormat

        compression = Compression(self.compression, self.compression_level, self.recompress)
        return SstFormat(compression, size("--sst-max-size", self.sst_max_size))


def _use_group_readable(group_readable: bool) -> bool:
    if group_readable:
        access.let_group_read()
    return group_readable


GroupReadable = Annotated[
    bool,
    option(
        "--group-readable",
        callback=_use_group_readable,
        help=(
            "Make created files and directories readable by the group (0640, 0750). By "
            "default, only the owner can read them."
        ),
    ),
]
