"""Saves the SQL that a restore leaves to the user in a private file, and names that file."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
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
    """The file with `all` statements, and the one that turns `ttl` on; None if there is none.

    A script that runs the JSON's `ttl_file` must run nothing else, such as an INSERT a second time.
    So only with --json is that a file of its own.
    """

    all: Path | None = None
    ttl: Path | None = None

    def fields(self) -> dict[str, str | None]:
        """Return the JSON field that names the file with all statements."""
        return {"sql_file": str(self.all) if self.all else None}

    def print(self, page: Page) -> None:
        """Name the file with all statements."""
        if self.all:
            page.line(f"All SQL that is left to you is in this file. Review and run: {self.all}")


def save_sql(
    parts: Sequence[LeftSql], run_id: str, *, as_json: bool = False, stops_ttl: bool = True
) -> SqlFiles:
    """Save the statements in place of an earlier run's, or show them in a warning if that fails.

    With --warnings-only, which drops the summary, a warning says if the restore `stops_ttl`.
    """
    from bkctl.restore.left_sql import Phase, script_lines, write_script

    def save(name: str, own: Sequence[LeftSql]) -> Path | None:
        path = state_directory() / f"{name}-{run_id}.sql"
        if not own:
            with suppress(OSError):  # Usually there is none, and the folder may be read-only.
                path.unlink()
            return None
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(path, write_script(own).encode(), 0o600)
        return path

    parts = [each for each in parts if each.statements]
    ttl = [each for each in parts if each.phase is Phase.TTL]
    try:
        file = save("after-restore", parts)
        only_ttl = save("enable-ttl", ttl if as_json and ttl != parts else ())
        files = SqlFiles(file, only_ttl or file if ttl else None)
    except OSError as e:
        # The message is one line, in which a comment would hide the rest.
        sql = " ".join(line for line in script_lines(parts) if not line.startswith("--"))
        is_routine = all(each.phase is Phase.STATISTICS for each in parts)
        (log.info if is_routine else log.warning)(
            "settings",
            f"cannot save the SQL that is left to you in {state_directory()}: {e.strerror}"
            + f". Review and run: {private(sql)}" * bool(sql),
        )
        return SqlFiles()
    if ttl and stops_ttl and quiet.shows_warnings():
        log.warning(
            "settings",
            "TTL is off in restored tables. When TTL jobs may delete expired rows again, review "
            f"and run: {files.ttl}",
        )
    return files
