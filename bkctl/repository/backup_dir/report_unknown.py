"""The field `unknown` of report.json: what the cluster has that its bkctl did not know."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from bkctl.codec.text.json_struct import Count


class Unknown(Struct, frozen=True):
    """The cluster's `release` if its major version is unknown, and the number of such `tables`."""

    release: Annotated[str, Meta(pattern=r"\A[0-9.]{0,19}\Z")] = ""
    tables: Count = 0

    def describe(self, example: str = "") -> str:
        """Return the warning, with an `example` of such a table."""
        parts = (
            self.release and f"does not know TiKV {self.release}, which the cluster runs",
            self.tables
            and f"cannot export the tables with unknown features, or restore them with --tidb "
            f"({self.tables:,} found{example})",
        )
        what = ", and ".join(each for each in parts if each)
        return f"the bkctl that took the backup {what}; upgrade bkctl before you need a restore"
