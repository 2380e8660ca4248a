"""Saves the SQL that a restore leaves to the user in a private file, and names that file."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.process.files.replacing import replace_file
from bkctl.process.folders import state_directory
from bkctl.ui.terminal import log, quiet
from bkctl.ui.terminal.output import Page
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.restore.left_sql import LeftSql


class SqlFiles(Struct, frozen=True):
    """The file with `all` statements, and the one that only turns `ttl` on; None if there is none.

    TTL deletes rows, so a user may want to turn it on later, or a script to run nothing else.
    """

    all: Path | None = None
    ttl: Path | None = None

    def fields(self) -> dict[str, str | None]:
        """Return the JSON field that names the file with all statements."""
        return {"sql_file": self.all and str(self.all)}

    def print(self, page: Page) -> None:
        """Name the file with all statements, unless the lines on TTL have done so."""
        if self.all != self.ttl:
            page.line(f"All SQL that is left to you is in this file. Review and run: {self.all}")


def save_sql(parts: Sequence[LeftSql], run_id: str) -> SqlFiles:
    """Save the statements, or show them in a warning if that fails.

    With --warnings-only, which drops the summary, a warning says that TTL is off.
    """
    from bkctl.restore.left_sql import Phase, script_lines, write_script

    def save(name: str, own: Sequence[LeftSql]) -> Path | None:
        if not own:
            return None
        path = state_directory() / f"{name}-{run_id}.sql"
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(path, write_script(own).encode(), 0o600)
        return path

    parts = [each for each in parts if each.statements]
    ttl = [each for each in parts if each.phase is Phase.TTL]
    try:
        ttl_file = save("enable-ttl", ttl)
        files = SqlFiles(ttl_file if ttl == parts else save("after-restore", parts), ttl_file)
    except OSError as e:
        # The message is one line, in which a comment would hide the rest.
        sql = " ".join(line for line in script_lines(parts) if not line.startswith("--"))
        log.warning(
            "settings",
            f"cannot save the SQL that is left to you in {state_directory()}: {e.strerror}"
            + f". Review and run: {private(sql)}" * bool(sql),
        )
        return SqlFiles()
    if ttl and quiet.shows_warnings():
        log.warning(
            "settings",
            "TTL is off in restored tables. When TTL jobs may delete expired rows again, run: "
            f"{ttl_file}",
        )
    return files
