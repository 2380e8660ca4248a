from __future__ import annotations

import random

import pytest

from bkctl.errors import CorruptionError
from bkctl.tidb.row.decode import text_in_handle, text_in_row
from tests.tidb.made import eb, number, row_v1, row_v2


def columns(rng: random.Random) -> dict[int, bytes | None]:
    ids = rng.sample(range(1, rng.choice((20, 255, 70_000))), rng.randint(1, 12))
    sizes = (0, 3, 200, 30_000)
    return {each: None if rng.random() < 0.2 else rng.randbytes(rng.choice(sizes)) for each in ids}


@pytest.mark.parametrize("seed", range(30))
def test_every_string_column_is_read_in_both_row_formats(seed: int) -> None:
    row = columns(random.Random(seed))
    for stored in (row_v1(row), row_v2(row)):
        assert {each: text_in_row(stored, each) for each in row} == row
        assert text_in_row(stored, 70_001) is None


@pytest.mark.parametrize("seed", range(30))
def test_truncated_or_altered_rows_raise_only_corruption_error(seed: int) -> None:
    rng = random.Random(seed)
    row = {each: value and value[:40] for each, value in columns(rng).items()}
    for stored in (row_v1(row), row_v2(row)):
        for _ in range(40):
            damaged = bytearray(stored[: rng.randrange(len(stored) + 1)])
            if damaged and rng.random() < 0.5:
                damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            try:
                text_in_row(bytes(damaged), next(iter(row)))
            except CorruptionError:
                continue


def test_the_leading_string_of_a_clustered_key_is_decoded() -> None:
    assert (
        text_in_handle(b"\x01" + eb(b"new_collation_enabled") + b"\x03") == b"new_collation_enabled"
    )
    assert text_in_handle(number(5)) is None
