"""Tests the batches in which the validated records of a key range are read."""

from __future__ import annotations

import pytest

from bkctl.errors import CorruptionError
from bkctl.sst.check.validated_records import validated_records
from bkctl.sst.check.validation import BATCH_BYTES, BlockRecords
from bkctl.sst.read import batch_decoder
from bkctl.sst.read.reader import SstReader
from tests.sst.table_builder import BytesReader, TableBuilder, encode_block, internal, varints


def read(data: bytes) -> list[BlockRecords]:
    return list(validated_records(SstReader(BytesReader(data), "a.sst"), b"z", b"{", BATCH_BYTES))


def batches_with_one_long_key(length: int) -> list[BlockRecords]:
    """Write and read 40 blocks of 50 records; a key in the first block has `length` bytes."""
    keys = [b"z%05d" % i for i in range(2000)]
    keys[7] = keys[7].ljust(length, b"x")
    records = [(internal(key), b"v") for key in keys]
    batches = read(TableBuilder().build([records[i : i + 50] for i in range(0, 2000, 50)]))
    assert [key for batch in batches for key in batch.keys.tolist()] == keys
    return batches


def test_a_batch_does_not_keep_its_keys_padded_to_the_longest() -> None:
    keys = batches_with_one_long_key(3000)[0].keys
    assert len(keys.data) < 2 * keys.lengths.sum()
    assert keys.common is not None
    assert keys.ascends().all()


@pytest.mark.parametrize("length", [1000, 5000])
def test_blocks_after_a_batch_that_cannot_be_decoded_are_still_batched(
    monkeypatch: pytest.MonkeyPatch, length: int
) -> None:
    monkeypatch.setattr(batch_decoder, "_MAX_UNFOLDED", 150_000)
    assert len(batches_with_one_long_key(length)) < 10


@pytest.mark.parametrize("separators", [(b"{x", b"{y"), (b"a", b"zb"), (b"a", b"b")])
def test_a_wrong_separator_does_not_hide_blocks(separators: tuple[bytes, bytes]) -> None:
    builder = TableBuilder()
    blocks = [[(internal(key), b"v")] for key in (b"za", b"zb")]
    index = []
    for block, separator in zip(blocks, separators, strict=True):
        handle = builder.add(encode_block(block))
        index.append((internal(separator), varints(handle.offset, handle.size)))
    with pytest.raises(CorruptionError, match="outside the range that the index gives"):
        read(builder.finish(index, builder.properties(blocks, len(builder.out))))
