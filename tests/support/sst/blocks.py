"""Build SST blocks from records."""

from __future__ import annotations

from tests.sst.table_builder import encode_block, internal

Record = tuple[bytes, int, int, bytes]


def block_of(content: list[Record], interval: int) -> bytes:
    ordered = sorted(content, key=lambda record: (record[0], -record[1]))
    return encode_block(
        [(internal(key, kind, number), value) for key, number, kind, value in ordered], interval
    )


def prefix(left: bytes, right: bytes) -> int:
    shorter = min(len(left), len(right))
    return next((i for i in range(shorter) if left[i] != right[i]), shorter)
