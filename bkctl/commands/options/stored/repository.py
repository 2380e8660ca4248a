"""Declare the options that select a repository and a store's backups, and the lock timeout."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.codec.text.duration import parse_duration
from bkctl.commands.framework.command_line import Printed
from bkctl.commands.framework.declare import option, required
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.storage_url import parse_storage_option, without_secrets
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.base import Storage
    from bkctl.storage.url import StorageSpec

STORAGE_URL = Printed(without_secrets)
"""Marks a storage URL, whose credentials are masked in a printed command."""


class Repository(OptionGroup, frozen=True):
    """Repository

    The --storage option, which locates the directory or bucket that holds the backups.
    """

    storage: Annotated[
        str | None,
        option(
            "--storage",
            metavar="URL",
            help=("URL of the backup repository, such as local:///backups or s3://bucket/prefix."),
        ),
        STORAGE_URL,
    ] = None

    def spec(self, cipher: Cipher | None = None, *, skips_damaged: bool = False) -> StorageSpec:
        """Parse the --storage URL into the settings for opening the backup repository.

        `cipher` decrypts backup metadata that br encrypted. Raise UsageError if the URL is missing
        or invalid.
        """
        spec = parse_storage_option(required("--storage", self.storage), cipher)
        return replace(spec, salvages_reports=skips_damaged)

    def open(self, cipher: Cipher | None = None) -> AbstractContextManager[Storage]:
        """Return a context manager that opens the repository's storage."""
        from bkctl.storage.url import open_storage

        return open_storage(self.spec(cipher))


OfStore = Annotated[
    int | None,
    option(
        "--store-id",
        metavar="ID",
        min=1,
        help=(
            "Use only the backups of this TiKV store. Needed if the repository has backups "
            "of several stores, unless you name a backup."
        ),
    ),
]


class Backups(Repository, frozen=True):
    """Repository

    The --storage option, together with --store-id to select one TiKV store's backups.
    """

    store_id: OfStore = None


def _parse_span(text: str) -> int:
    try:
        return parse_duration(text)
    except UsageError as e:
        raise typer.BadParameter(str(e)) from None


WaitOthers = Annotated[
    int | None,
    option(
        "--wait-others",
        metavar="SPAN",
        parser=_parse_span,
        help=(
            "How long to wait if another bkctl run holds the repository lock, such as 30m. With "
            "--warnings-only, backup and prune by default wait for as long as that run works."
        ),
    ),
    Printed("{}s".format),
]
