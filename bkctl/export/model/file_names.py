"""Names of exported files, as TiDB's dumpling gives them, so that others load them as they are.

    {db}-schema-create.sql
    {db}.{table}-schema.sql            {db}.{table}-schema-view.sql
    {db}.{table}-schema-sequence.sql
    {db}.{table}.{range:9}{file:4}.csv        and .sql, .parquet; behind it .gz or .zst
    load.sh, lightning.toml                   only with CSV and SQL; dumpling has no such files
    metadata                                  written last: without it an export is not whole

Names of databases and tables have what a file system may not take as %XX, in UTF-8. Those that are
too long for one are cut, and end with a hash of all of it.
"""

from __future__ import annotations

import hashlib
import re

METADATA = "metadata"
LOAD_SCRIPT, LIGHTNING_CONFIG = "load.sh", "lightning.toml"

_SPECIAL = re.compile(r'[\x00-\x1f%"*./:<>?\\|]|-(?=schema)', re.IGNORECASE)
_MOST_BYTES = 200
"""File systems take 255; what stands behind the names, and temporary files, need some of them."""


def file_name(database: str, table: str, number: int, file: int, ending: str) -> str:
    """The name of a file with rows: the range's number, and the file's among the range's."""
    return f"{stem(database, table)}.{number:09}{file:04}.{ending}"


def stem(*names: str) -> str:
    """What the files of a database, or of a table in it, begin with."""
    whole = ".".join(map(_file_safe, names))
    if len(whole.encode()) <= _MOST_BYTES:
        return whole
    digest = hashlib.sha256(whole.encode()).hexdigest()[:12]
    begun = whole.encode()[: _MOST_BYTES - len(digest) - 1].decode(errors="ignore")
    return f"{re.sub('%.?$', '', begun)}~{digest}"


def _file_safe(name: str) -> str:
    escaped = _SPECIAL.sub(lambda found: _as_hex(found[0]), name)
    return "".join(each if each.isprintable() else _as_hex(each) for each in escaped)


def _as_hex(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode(errors="replace"))
