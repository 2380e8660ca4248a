"""The files that load a CSV or SQL export into a database server."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.export.loading.lightning_config import lightning_config
from bkctl.export.loading.load_script import load_script
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.file_names import LIGHTNING_CONFIG, LOAD_SCRIPT
from bkctl.export.model.request import ExportRequest
from bkctl.repository.backupmeta.meta import BackupFile


def load_files(
    request: ExportRequest, schemas: SchemaFiles, files: Iterable[BackupFile]
) -> dict[str, str]:
    """Generate `load.sh` and `lightning.toml` for an export, and return their contents by name.

    Return an empty dictionary for a Parquet export, which has neither file.
    """
    if request.file_format == "parquet":
        return {}
    by_stem: dict[str, list[BackupFile]] = {}
    for file in sorted(files, key=lambda file: file.name):
        by_stem.setdefault(file.cf, []).append(file)
    with_rows = [table for table in schemas.tables if table.stem in by_stem]
    return {
        LOAD_SCRIPT: load_script(request, schemas, by_stem),
        LIGHTNING_CONFIG: lightning_config(request, with_rows),
    }
