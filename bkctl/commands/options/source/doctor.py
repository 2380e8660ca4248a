"""Declare the options of `bkctl doctor`, which other commands fill in when they advise it."""

from __future__ import annotations

from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.source.region_map import StoreId
from bkctl.commands.options.source.store import Dbs, More, SourceAccess
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.commands.options.stored.repository import STORAGE_URL


class DoctorOptions(OptionGroup, frozen=True):
    """Options

    The stores that `bkctl doctor` examines, and the repository for their rescue.
    """

    db: Dbs = None
    more: More = None
    storage: Annotated[
        str | None,
        option(
            "--storage",
            metavar="URL",
            help=(
                "Backup repository to name in the printed command. Nothing is written to it. "
                "Default: a new directory, ./rescued."
            ),
        ),
        STORAGE_URL,
    ] = None
    store_id: StoreId = None
    access: SourceAccess = SourceAccess()
    hosts: TopologyOptions = TopologyOptions()
    tls: TlsOptions = TlsOptions()
