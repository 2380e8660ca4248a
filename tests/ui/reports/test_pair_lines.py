"""The vectorized output of `scan` equals the output that is formatted one pair at a time."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.repository.read import row_decoder
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.repository.read.row_decoder import DecodedPairs, Row, RowReader
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.schema.table_names import TableNames
from bkctl.tidb.tablecodec import row_of
from bkctl.tidb.values.table_decoder import shown_rows
from bkctl.ui.reports import pair_lines
from bkctl.ui.reports.key_values import pair_line, row_document
from bkctl.ui.terminal import table_names
from bkctl.ui.terminal.output import ROW_SEPARATOR, UNLIMITED_WIDTH, Page
from tests.support.soak import rounds
from tests.tidb import made
from tests.tidb.made_rows import MadeTable

BACKUPS = ("full", 'incr "é"')
NAMES = {7: "shop.ran\x1bdom", 8: "shop.tëxts"}
FRAGMENTS = (
    *(b"", b"a", b"word", b"NULL", b"0x", b"0", b" ", b'"', b"\\", b"\n", b"\0", b"\x7f", b"%s"),
    *(b"\xff", b"\xc3", b"\xa9", "é".encode(), "\u00a0".encode(), "\u202e\U0001f600".encode()),
)


@pytest.fixture(autouse=True)
def _names(monkeypatch: pytest.MonkeyPatch) -> None:
    names = SimpleNamespace(tables=NAMES, indexes={(8, 1): "by\ttext"})
    monkeypatch.setattr(table_names, "_known", names)
    monkeypatch.setattr(pair_lines, "_FEW", 2)


def text(rng: random.Random) -> bytes:
    return b"".join(rng.choices(FRAGMENTS, k=rng.choice((1, 1, 2, 3))))


def handle(rng: random.Random) -> bytes:
    number = rng.choice((0, -1, -(1 << 63), (1 << 63) - 1, rng.randrange(-999, 1 << 40)))
    odd = (b"\xff" * 9, b"\xff" * 10, rng.randbytes(rng.randrange(13)))
    return made.number(number) if rng.random() < 0.7 else rng.choice(odd)


def random_pairs(rng: random.Random, table: MadeTable) -> dict[bytes, bytes]:
    """Return rows of two tables and of an unknown one, index entries, and other keys."""
    pairs = {}
    for _ in range(20):
        row = table.row()
        pairs[made.row_key(7, row.handle)] = row.stored[: rng.choice((0, -1, *[None] * 30))]
        cells = {2: text(rng), 3: rng.choice((None, text(rng)))}
        pairs[made.row_key(8, made.number(rng.randrange(-50, 50)))] = made.row_v2(cells)
        pairs[made.row_key(9, handle(rng))] = text(rng)
        pairs[made.index_key(8, rng.choice((1, 1, 2)), handle(rng))] = text(rng)
        odd = made.index_key(rng.choice((0, 6, 1 << 48)), 1, b"")[: rng.randrange(1, 20)]
        pairs[odd + text(rng)] = pairs[b"k" + text(rng)] = text(rng)
    return pairs


def decoded(documents: dict[int, Any], batches: list[PairBatch]) -> Iterator[DecodedPairs]:
    def table(table_id: int) -> object:
        found = SimpleNamespace(document=documents.get(table_id), physical_names=NAMES)
        return found if table_id in documents else None

    found_tables = SimpleNamespace(names=TableNames(), problem="")
    chain: Any = SimpleNamespace(table=table, end_ts=1, found_tables=found_tables)
    return RowReader(chain, lambda *_: None).read(batches)


def decode_alone(
    documents: dict[int, Any], key: bytes, value: bytes
) -> tuple[str | None, Row | None]:
    table_id, row_handle = row_of(key) or (0, b"")
    if table_id not in documents:
        return None, None
    model = read_model(documents[table_id], "t")
    try:
        (row,) = shown_rows(model, ByteStrings.of([row_handle]), ByteStrings.of([value]))
    except DamagedRowError:
        return NAMES[table_id], None
    return NAMES[table_id], row


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(15, soak=1500)))
def test_batches_are_formatted_like_single_pairs(
    seed: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(row_decoder, "_MAX_BYTES", rng.choice((300, 1 << 20, 1 << 20)))
    table = MadeTable(rng)
    columns = [made.column(1, "id", 515, 8), made.column(2, 'a "b"\n'), made.column(3, "é%")]
    documents = {7: table.document, 8: made.table_info(8, "texts", cols=columns)}
    pairs = sorted(random_pairs(rng, table).items())
    versions = [BackedUpVersion(*pair, rng.choice((0, 5, (1 << 64) - 1))) for pair in pairs]
    backups = [rng.randrange(2) for _ in pairs]
    batch = replace(PairBatch.of(versions), backups=np.array(backups))
    cut = rng.randrange(len(batch))
    found = list(decoded(documents, [batch.slice(0, cut), batch.slice(cut, len(batch))]))

    page, objects = Page(UNLIMITED_WIDTH, is_styled=False), []
    for (key, value), version, backup in zip(pairs, versions, backups, strict=True):
        name, row = decode_alone(documents, key, value)
        page.line(pair_line(page, key, value, row))
        fields = {"key": key.hex().upper(), "value": value.hex().upper()}
        source = {"commit_ts": version.commit_ts or None, "backup": BACKUPS[backup]}
        shown = {"table": name, "row": None if row is None else row_document(row)}
        objects.append(json.dumps(fields | source | shown))
    lines = capsys.readouterr().out.split("\n")

    chunks = [pair_lines.json_lines(each, BACKUPS) for each in found]
    assert ROW_SEPARATOR.join(chunks).split(ROW_SEPARATOR) == objects
    for each in found:
        pair_lines.print_lines(page, each)
    assert capsys.readouterr().out.split("\n") == lines


def test_long_defaults_do_not_make_batches_large() -> None:
    added = made.column(2, "v") | {"origin_default": "x" * 50_000}
    documents = {8: made.table_info(8, "t", cols=[made.column(1, "id", 515, 8), added])}
    rows = [
        BackedUpVersion(made.row_key(8, made.number(row)), made.row_v2({})) for row in range(200)
    ]
    sizes = [len(each.pairs) for each in decoded(documents, [PairBatch.of(rows)])]
    assert sum(sizes) == len(rows)
    assert max(sizes) * 50_000 < 3 << 20
