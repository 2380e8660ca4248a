"""Tests the generated shop against bytes that TiDB wrote, and against scalar encoders."""

from __future__ import annotations

import random
from decimal import Decimal

import numpy as np
import pytest

from bkctl.bench.shop import encoding, pairs
from bkctl.bench.shop.encoding import Amounts, DatetimeValues, Integers, Texts
from bkctl.bench.shop.tables import CUSTOMERS, ORDER_LINES, ORDERS, GeneratedTable
from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.tidb.values import encode_value
from tests.support.soak import some

SECOND = 1_735_689_624  # 2025-01-01 00:00:24


def text(value: bytes) -> Texts:
    return Texts(ByteStrings.of([value]))


def shop_pairs(orders: int) -> list[tuple[bytes, bytes]]:
    batches = [batch for key_range in pairs.key_ranges(orders) for batch in key_range]
    return [
        pair
        for keys, values in batches
        for pair in zip(keys.tolist(), values.tolist(), strict=True)
    ]


def test_pairs_have_the_bytes_that_tidb_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    one, created = Integers(np.array([1])), DatetimeValues(np.array([SECOND]))
    rows = {
        CUSTOMERS: [
            one,
            text(b"aa.1@b"),
            text(b"w"),
            text(b"fr"),
            Amounts(np.array([5433458]), 12),
            created,
            text(b""),
        ],
        ORDERS: [
            one,
            Integers(np.array([202070])),
            text(b"new"),
            Amounts(np.array([59071]), 12),
            created,
            text(b"w"),
        ],
        ORDER_LINES: [
            one,
            Integers(np.array([0])),
            text(b"SKU-00289393"),
            one,
            Amounts(np.array([1690]), 10),
        ],
    }
    tables = [
        GeneratedTable(
            table,
            1,
            {
                c.name: lambda rows, value=value: value
                for c, value in zip(table.columns, row, strict=True)
            },
        )
        for table, row in rows.items()
    ]
    monkeypatch.setattr(pairs, "generated_tables", lambda orders: tables)
    found = [(key[9:].hex(), value.hex()) for key, value in shop_pairs(1)[-7:]]
    index, row_1 = "5f6980000000000000", "8000000000000001"
    assert found == [
        (f"{index}010161612e3140620000fd", "0880000100000002060061612e3140620000000000000001"),
        (
            f"{index}02016672000000000000f9017700000000000000f803{row_1}",
            "00800002000000030401000300776672",
        ),
        (
            f"5f72{row_1}",
            "80000600000002030405060706000700090011001900190061612e3140627766720c02800000d43e3a"
            "000000180082b519",
        ),
        (f"{index}0103800000000003155603{row_1}", "30"),
        (
            f"{index}02016e65770000000000fa0419b582001800000003{row_1}",
            "00800002000000030503000b006e6577000000180082b519",
        ),
        (
            f"5f72{row_1}",
            "8000050000000203040506040007000f0017001800561503006e65770c02800000024e47"
            "000000180082b51977",
        ),
        (
            f"5f7203{row_1}038000000000000000",
            "8000030000000304050c000d001400534b552d3030323839333933010a02800000105a",
        ),
    ]


@pytest.mark.parametrize("seed", some(1, soak=range(2, 50)))
def test_batches_are_encoded_like_single_values(seed: int) -> None:
    rng = random.Random(seed)
    numbers = [0, 9, 10, 127, 128, 32767, 32768, (1 << 31) - 1, 1 << 31]
    numbers += [rng.getrandbits(rng.randint(1, 33)) for _ in range(200)]
    array = np.array(numbers)
    assert Integers(array).in_row().tolist() == [encode_value.signed(n).format_2 for n in numbers]
    assert encoding.decimal_text(array, 3).tolist() == [b"%03d" % n for n in numbers]
    for precision in (10, 12):
        assert Amounts(array, precision).in_row().tolist() == [
            encode_value.decimal(Decimal(n) / 100, precision, 2).format_2 for n in numbers
        ]
    strings = [rng.randbytes(rng.randrange(34)) for _ in range(200)]
    assert encoding.memcomparable(ByteStrings.of(strings)).tolist() == list(map(encode, strings))


def test_keys_ascend_and_do_not_depend_on_the_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    found = shop_pairs(400)
    keys = [key for key, _ in found]
    assert keys == sorted(set(keys))
    assert len(keys) == 7 + 3 * 100 + 3 * 400 + 800
    monkeypatch.setattr(pairs, "_BATCH_ROWS", 64)
    assert shop_pairs(400) == found
