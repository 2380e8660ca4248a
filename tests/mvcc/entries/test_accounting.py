"""Tests that batch counts and checksums equal those computed record by record."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from functools import reduce
from operator import add, xor
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.crc64 import crc64, xored_crcs
from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.accounting import Accounting
from tests.support.plain_readers import count_record

CHECK = 0x995DC9BBDF1939FA


@pytest.fixture(scope="module", autouse=True, params=[0, 64], ids=["vectorized", "singly"])
def _few(request: pytest.FixtureRequest) -> Iterator[None]:
    """Count small batches in both ways."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bkctl.mvcc.entries.accounting._FEW", request.param)
        yield


def plain_crc64(data: bytes) -> int:
    crc = (1 << 64) - 1
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0xC96C5795D7870F42 if crc & 1 else 0)
    return crc ^ ((1 << 64) - 1)


def test_crc64_matches_the_standard_check_value() -> None:
    assert crc64(b"123456789") == plain_crc64(b"123456789") == CHECK


@pytest.mark.parametrize("most", [0, 3, 9, 300, 2000, 40_000])
@pytest.mark.parametrize("count", [1, 2, 301])
def test_batch_checksum_equals_the_xor_of_record_checksums(most, count):
    """Cover records shorter than the CRC register, of each length step, and very long ones."""
    random = Random(most + count)
    heads = [random.randbytes(random.randint(0, min(most, 24))) for _ in range(count)]
    tails = [random.randbytes(random.randint(0, most)) for _ in range(count)]
    words = np.frombuffer(b"".join(head.ljust(24, b"\0") for head in heads), "<u8").reshape(-1, 3)
    expected = reduce(xor, map(crc64, map(add, heads, tails)))
    assert xored_crcs(words, ByteStrings.of(heads).lengths, ByteStrings.of(tails)) == expected


@pytest.mark.parametrize(("least", "most"), [(200, 300), (256, 256), (330, 355), (770, 1536)])
def test_long_values_of_similar_lengths_are_checksummed_together(least: int, most: int) -> None:
    random = Random(least)
    tails = [random.randbytes(random.randint(least, most)) for _ in range(1001)]
    heads, lengths = np.zeros((len(tails), 1), np.uint64), np.zeros(len(tails), np.int64)
    assert xored_crcs(heads, lengths, ByteStrings.of(tails)) == reduce(xor, map(crc64, tails))


def test_one_long_key_does_not_pad_all_keys_to_its_length():
    keys = [encode(b"k%d" % number) for number in range(5000)] + [encode(bytes(20_000))]
    columns, singly = Accounting(), Accounting()
    tracemalloc.start()
    try:
        columns.add_entries(ByteStrings.of(keys), ByteStrings.of([b"v"] * len(keys)))
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
    for key in keys:
        count_record(singly, key, b"v")
    assert (columns.total_bytes, columns.crc64xor) == (singly.total_bytes, singly.crc64xor)


@given(st.integers(0, 20), st.integers(0, 30), st.integers(1, 20), st.randoms())
def test_batch_totals_equal_per_record_totals(
    key_size: int, value_size: int, count: int, random
) -> None:  # type: ignore[no-untyped-def]
    keys = [encode(random.randbytes(key_size)) for _ in range(count)]
    values = [random.randbytes(value_size) for _ in range(count)]
    rows, singly = Accounting(), Accounting()
    rows.add_entries(ByteStrings.of(keys), ByteStrings.of(values))
    for key, value in zip(keys, values, strict=True):
        count_record(singly, key, value)
    assert (rows.total_kvs, rows.total_bytes, rows.crc64xor) == (
        singly.total_kvs,
        singly.total_bytes,
        singly.crc64xor,
    )


@pytest.mark.parametrize("longest", [1, 31, 32, 33, 256, 257])
def test_keys_of_one_length_with_values_of_many_lengths(longest: int) -> None:
    random = Random(longest)
    keys = [encode(random.randbytes(19)) for _ in range(3000)]
    values = [random.randbytes(random.randint(0, longest)) for _ in keys]
    rows, singly = Accounting(), Accounting()
    rows.add_entries(ByteStrings.of(keys), ByteStrings.of(values))
    for key, value in zip(keys, values, strict=True):
        count_record(singly, key, value)
    assert (rows.total_bytes, rows.crc64xor) == (singly.total_bytes, singly.crc64xor)


@given(st.lists(st.tuples(st.binary(max_size=12), st.binary(max_size=12)), max_size=30))
def test_raw_records_count_without_their_prefix(records: list[tuple[bytes, bytes]]) -> None:
    accounting = Accounting()
    if records:
        keys = ByteStrings.of([b"z" + key for key, _ in records])
        accounting.add_raw(keys, ByteStrings.of([value for _, value in records]))
    expected = 0
    for key, value in records:
        expected ^= plain_crc64(key + value)
    assert accounting.crc64xor == expected
    assert accounting.total_bytes == sum(len(key) + len(value) for key, value in records)


@pytest.mark.parametrize("at", [8, 17, 16])
def test_a_corrupt_marker_or_padding_is_corruption(at: int) -> None:
    keys = [bytearray(encode(b"k%08d" % i)) for i in range(10)]
    keys[3][at] ^= 0x15 if at != 16 else 0xFF
    with pytest.raises(CorruptionError):
        Accounting().add_entries(ByteStrings.of(list(map(bytes, keys))), ByteStrings.of([b""] * 10))


entries = st.tuples(
    st.binary(max_size=26) | st.integers(0, 26).map(bytes),
    st.binary(max_size=20) | st.integers(0, 70).map(lambda n: b"v" * (n * n)),
)


@given(st.lists(entries, max_size=60))
def test_entries_of_any_length_match_per_record_totals(records: list[tuple[bytes, bytes]]) -> None:
    columns, singly = Accounting(), Accounting()
    keys = [encode(key) for key, _ in records]
    columns.add_entries(ByteStrings.of(keys), ByteStrings.of([value for _, value in records]))
    for key, (_, value) in zip(keys, records, strict=True):
        count_record(singly, key, value)
    assert (columns.total_kvs, columns.total_bytes, columns.crc64xor) == (
        singly.total_kvs,
        singly.total_bytes,
        singly.crc64xor,
    )


@given(st.lists(st.binary(max_size=20).map(encode), min_size=1, max_size=9), st.data())
def test_a_key_that_cannot_be_decoded_is_corruption(keys: list[bytes], data: st.DataObject) -> None:
    """With one byte changed, a key is either counted as it decodes, or rejected."""
    row = data.draw(st.integers(0, len(keys) - 1))
    changed = bytearray(keys[row])
    changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
    keys[row] = bytes(changed)
    singly, columns = Accounting(), Accounting()
    strings = ByteStrings.of(keys)
    try:
        for key in keys:
            count_record(singly, key, b"")
    except CorruptionError:
        with pytest.raises(CorruptionError):
            columns.add_entries(strings, ByteStrings.of([b""] * len(keys)))
    else:
        columns.add_entries(strings, ByteStrings.of([b""] * len(keys)))
        assert columns.crc64xor == singly.crc64xor


def test_a_few_long_values_are_counted_without_a_copy():
    keys = ByteStrings.of([encode(b"k%d" % number) for number in range(4)])
    values = ByteStrings.of([bytes(2 << 20)] * 4)
    tracemalloc.start()
    Accounting().add_entries(keys, values)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 << 20
