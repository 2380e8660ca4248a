"""Names exported files as Dumpling does, so that other tools can load them unchanged.

    {db}-schema-create.sql
    {db}.{table}-schema.sql            {db}.{table}-schema-view.sql
    {db}.{table}-schema-sequence.sql
    {db}.{table}.{range:9}{file:4}.csv        or .sql, .parquet; .gz or .zst may follow
    load.sh, lightning.toml                   only with CSV and SQL; Dumpling has no such files
    enable-ttl.txt                            not .sql, so that no loader runs it
    metadata                                  written last; an export without it is incomplete

Characters in database and table names that are unsafe in file names are escaped as %XX, in UTF-8.
Names that are too long are truncated and end with a hash of the full name.
"""

from __future__ import annotations

import hashlib
import re

METADATA = "metadata"
LOAD_SCRIPT, LIGHTNING_CONFIG = "load.sh", "lightning.toml"
ENABLE_TTL = "enable-ttl.txt"

_SPECIAL = re.compile(r'[\x00-\x1f%"*./:<>?\\|]|-(?=schema)', re.IGNORECASE)
_MOST_BYTES = 200
"""File systems allow 255 bytes; the rest is reserved for suffixes and temporary names."""


def file_name(database: str, table: str, number: int, file: int, ending: str) -> str:
    """Return the name of an exported data file, such as `shop.orders.0000000070002.csv`.

    An export is split into numbered key ranges, each of which can produce several files. `number`
    is the key range's number (7 in the example), `file` is the file's number within that range (2),
    and `ending` is the extension.
    """
    return f"{stem(database, table)}.{number:09}{file:04}.{ending}"


def stem(*names: str) -> str:
    """Return the start of the export file names for a database or table, such as `shop.orders`.

    Pass a database name, or a database name and a table name. Characters that are unsafe in file
    names are escaped, and a result that is too long is shortened.
    """
    joined = ".".join(map(_file_safe, names))
    if len(joined.encode()) <= _MOST_BYTES:
        return joined
    digest = hashlib.sha256(joined.encode()).hexdigest()[:12]
    prefix = joined.encode()[: _MOST_BYTES - len(digest) - 1].decode(errors="ignore")
    return f"{re.sub('%.?$', '', prefix)}~{digest}"


def _file_safe(name: str) -> str:
    escaped = _SPECIAL.sub(lambda found: _as_hex(found[0]), name)
    return "".join(each if each.isprintable() else _as_hex(each) for each in escaped)


def _as_hex(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode(errors="replace"))
