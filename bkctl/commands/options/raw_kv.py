"""The options of stores that hold raw pairs instead of transactions."""

from __future__ import annotations

from enum import Enum
from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError


class ApiVersionName(str, Enum):
    """TiKV's API versions, as its configuration and br name them."""

    V1 = "v1"
    V1TTL = "v1ttl"
    V2 = "v2"


class Raw(OptionGroup, frozen=True):
    """Raw pairs"""

    raw: Annotated[
        bool, option("--raw/--no-raw", show_default=False, help="The store holds raw keys.")
    ] = False
    cf: Annotated[
        str | None,
        option("--cf", metavar="FAMILY", help="Column family of raw keys; default: default."),
    ] = None

    def family(self) -> str:
        """The column family to read in raw mode; UsageError for --cf without --raw."""
        if self.cf is not None and not self.raw:
            raise UsageError(f"--cf {self.cf} is for raw stores only; add --raw, or leave --cf out")
        return self.cf or "default"


class RawOfVersion(Raw, frozen=True):
    """Raw pairs"""

    api_version: Annotated[
        ApiVersionName | None,
        option("--api-version", help="How raw pairs are laid out; default: what the store says."),
    ] = None

    @property
    def api_number(self) -> int | None:
        """The API version's number, as stores and backups have it; None if none is given."""
        return None if self.api_version is None else list(ApiVersionName).index(self.api_version)
