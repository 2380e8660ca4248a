"""Build a store whose files a test truncates or extends."""

from __future__ import annotations

from pathlib import Path
from random import Random

from rocksdict import (
    BlockBasedOptions,
    ChecksumType,
    DBCompressionType,
    Options,
    Rdict,
    SstFileWriter,
)

from tests.support.store.damaged_manifests import files_of


def make_store(root: Path, kind: str) -> Path:
    """Create a store whose newer write CF file overwrites the older one; return the newer file."""
    options, table = Options(raw_mode=True), BlockBasedOptions()
    table.set_block_size(1024)
    table.set_format_version(6 if kind == "format 6" else 2)
    table.set_checksum_type(ChecksumType.xxh3() if kind == "format 6" else ChecksumType.crc32c())
    table.set_bloom_filter(10, False)
    options.set_block_based_table_factory(table)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_disable_auto_compactions(True)
    options.set_compression_type(DBCompressionType.zstd())
    if kind == "dictionary":
        options.set_compression_options(-14, 3, 0, 2048)
    db = Rdict(str(root / "db"), options, column_families={"lock": options, "write": options})
    write, random = db.get_column_family("write"), Random(1)
    for number in range(400):
        write[b"z%04d" % number] = b"old"
    write.flush()
    new = {b"z%04d" % n: b"the new value " * 4 + random.randbytes(8) for n in range(0, 400, 2)}
    writer = SstFileWriter(options)
    writer.open(str(root / "ingested.sst"))
    for key, value in new.items():
        (writer if kind == "ingested" else write)[key] = value
    if kind == "ingested":
        writer.finish()
        write.ingest_external_file([str(root / "ingested.sst")])
    if kind == "range deletion":
        write.delete_range(b"z0010", b"z0020")
    write.flush()
    del write
    db.close()
    return root / "db" / max(files_of(root, "write"), key=lambda file: file.number).name
