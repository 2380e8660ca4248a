"""The files that load a CSV or SQL export into a database server.

`lightning.toml` has the settings with which TiDB Lightning imports the rows unchanged.
Lightning skips the SET statements in SQL files, so the SQL mode and the time zone are set there.
Its default file rules take a sequence's file for rows, ignore placement policies, and read table
names from file names, which may be shortened. So `load.sh --schema-only` creates the schema, and
these rules name only the data files.

Source: Lightning's config package, and the file router in its mydump package.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from bkctl.export.formats.time_zone import sql_time_zone
from bkctl.export.loading.load_script import ZoneSamples, load_script
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.file_names import LIGHTNING_CONFIG, LOAD_SCRIPT
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.tables import ExportedTable
from bkctl.export.output.files import ENDINGS
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.tidb.rewrite.write_rules import STRICT_MODE

_TOML_SPECIAL = re.compile(r'["\\\x00-\x1f\x7f]')
_PATTERN_SPECIAL = re.compile(r"[\\.+*?()|\[\]{}^$]")


def load_files(
    request: ExportRequest, schemas: SchemaFiles, files: Iterable[BackupFile], zones: ZoneSamples
) -> dict[str, str]:
    """Generate `load.sh` and `lightning.toml` for an export, and return their contents by name.

    Return an empty dictionary for a Parquet export, which has neither file.
    """
    if request.files.file_format == "parquet":
        return {}
    by_stem: dict[str, list[BackupFile]] = {}
    for file in sorted(files, key=lambda file: file.name):
        by_stem.setdefault(file.cf, []).append(file)
    with_rows = [table for table in schemas.tables if table.stem in by_stem]
    return {
        LOAD_SCRIPT: load_script(request, schemas, by_stem, zones),
        LIGHTNING_CONFIG: lightning_config(request, with_rows),
    }


def lightning_config(request: ExportRequest, tables: Iterable[ExportedTable]) -> str:
    """Return the text of the TiDB Lightning configuration that imports the exported `tables`."""
    return (
        "# Settings for TiDB Lightning. Create the schema first: bash load.sh --schema-only\n"
        "[tidb]\n"
        f"sql-mode = {_string(STRICT_MODE)}\n\n"
        "[tidb.session-vars]\n"
        f"time_zone = {_string(sql_time_zone(request.files.time_zone))}\n\n"
        "[mydumper]\n"
        "default-file-rules = false\n"
    ) + "".join(_file_rule(request, table) for table in tables)


def _file_rule(request: ExportRequest, table: ExportedTable) -> str:
    stem = _PATTERN_SPECIAL.sub(r"\\\g<0>", table.stem)
    ending = f".{request.files.file_format}{ENDINGS[request.files.compression]}".replace(".", r"\.")
    settings = {
        "pattern": rf"^{stem}\.([0-9]+){ending}$",
        # In these two, $ would refer to a group of the pattern.
        "schema": table.database.replace("$", "$$"),
        "table": table.name.replace("$", "$$"),
        "type": request.files.file_format,
        "key": "$1",
    }
    if request.files.compression != "none":
        settings["compression"] = request.files.compression
    lines = (f"{name} = {_string(value)}\n" for name, value in settings.items())
    return "\n[[mydumper.files]]\n" + "".join(lines)


def _string(text: str) -> str:
    """Return `text` as a TOML string."""
    return '"' + _TOML_SPECIAL.sub(lambda found: f"\\u{ord(found[0]):04X}", text) + '"'
