"""Declare the options for stores that hold RawKV data instead of transactional data."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError


class ApiVersionName(StrEnum):
    """TiKV's API versions, as its configuration and br name them."""

    V1 = "v1"
    V1TTL = "v1ttl"
    V2 = "v2"


class Raw(OptionGroup, frozen=True):
    """RawKV

    The options for reading a store that holds RawKV data instead of transactional data.
    """

    raw: Annotated[
        bool,
        option(
            "--raw/--no-raw",
            show_default=False,
            help="Treat the store's data as RawKV instead of transactional.",
        ),
    ] = False
    cf: Annotated[
        str | None,
        option(
            "--cf",
            metavar="FAMILY",
            help="With --raw, the column family to read (default: the default CF).",
        ),
    ] = None

    def family(self) -> str:
        """Return the column family to read in RawKV mode.

        Raise UsageError if --cf is specified without --raw.
        """
        if self.cf is not None and not self.raw:
            raise UsageError(
                f"--cf {self.cf} applies only to RawKV stores; add --raw, or remove --cf"
            )
        return self.cf or "default"


class RawOfVersion(Raw, frozen=True):
    """RawKV

    The --raw and --cf options, together with --api-version.
    """

    api_version: Annotated[
        ApiVersionName | None,
        option(
            "--api-version",
            help="TiKV API version of the RawKV data (default: read from the store).",
        ),
    ] = None

    @property
    def api_number(self) -> int | None:
        """The API version as the number used in stores and backups, or None if not specified."""
        return None if self.api_version is None else list(ApiVersionName).index(self.api_version)
