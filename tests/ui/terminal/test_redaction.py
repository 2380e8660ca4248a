from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import bkctl
from bkctl.keys import KeyRange, KeySet
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.keys import describe_key, with_names

PACKAGE = Path(bkctl.__file__).parent
# The hardest to tell from a number: it has no letter.
KEY = b"1234"


@pytest.fixture(autouse=True)
def _redacting() -> Iterator[None]:
    redaction.use(True)
    yield
    redaction.use(False)


def messages_with_keys() -> Iterator[tuple[str, str]]:
    """Yield each of bkctl's f-strings with a hexadecimal key, filled with KEY, and its location."""
    for path in sorted(PACKAGE.rglob("*.py")):
        # Keys for people have their own way, which is to be tested below.
        if path.parent.name in ("proto", "bench") or path == PACKAGE / "ui/terminal/keys.py":
            continue
        # Every test process runs this during collection, and parsing all modules takes seconds.
        if ".hex()" not in (source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.JoinedStr) and ".hex().upper()" in ast.unparse(node):
                yield "".join(map(filled, node.values)), f"{path.name}:{node.lineno}"


def filled(part: ast.expr) -> str:
    if isinstance(part, ast.Constant):
        return str(part.value)
    return KEY.hex().upper() if ".hex().upper()" in ast.unparse(part) else "7"


@pytest.mark.parametrize(
    "message", [pytest.param(text, id=where) for text, where in messages_with_keys()]
)
def test_no_message_reveals_a_key(message: str) -> None:
    assert KEY.hex() not in redaction.text(message)


@pytest.mark.parametrize("key", [KEY, KEY * 50])
def test_a_range_reveals_no_key(key: bytes) -> None:
    assert redaction.text(str(KeySet((KeyRange(b"0" + key, b"1" + key),)))) == "[?, ?)"


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        (
            "key is locked: key 7480FF, primary 31, start_ts 44",
            "key is locked: key ?, primary ?, start_ts 44",
        ),
        ("keys [61, 62), [, 31), [31, ) and 3 more", "keys [?, ?), [, ?), [?, ) and 3 more"),
        ("keys 3132 to the end", "keys ? to the end"),
        ("--start-key: 'a b' is no hexadecimal key", "--start-key: ? is no hexadecimal key"),
        ("--start-key: 'a b' is not a hexadecimal key", "--start-key: ? is not a hexadecimal key"),
        ("--end-key: xyz is not hexadecimal", "--end-key: ? is not hexadecimal"),
        ("3132 is no memcomparable key", "? is no memcomparable key"),
        ("3132 is not a memcomparable key", "? is not a memcomparable key"),
        ("--filter 'a.b.c': '.c' is left over", "--filter ? is left over"),
        ("limited to tables that fit a.b !c.d", "limited to tables that fit ?"),
    ],
)
def test_user_data_is_replaced_by_a_question_mark(message: str, shown: str) -> None:
    assert redaction.text(message) == shown


@pytest.mark.parametrize(
    "message",
    [
        "20261123T101500.000Z-full: published",
        "window  440000000000500000 to 440000000001000000",
        "4,512 keys, 777.2 KiB, crc64xor fb84210351cab8aa, 1234567812345678",
        "1_22_3_4355a46b19d348dc2f57c046f8ef63d4538ebb936000f3c9ee954a27460dd865_16_write.sst",
        "store 12, region 4096 has epoch 10; keys are out of order; [12, 14]",
        "3132 is nothing but a number",
        "--update and --filter exclude each other: tables change their keys",
    ],
)
def test_other_text_is_not_redacted(message: str) -> None:
    assert redaction.text(message) == message


def test_human_readable_keys_are_redacted() -> None:
    assert describe_key(KEY) == "?"
    assert describe_key(b"", "(start)") == "(start)"
    assert with_names("key 74800000000000000A") == "key 74800000000000000A"


def test_a_redacted_json_document_keeps_its_structure() -> None:
    document = {
        "name": "CAFE",
        "start_key": "",
        "end_key": "31",
        "tables": ["a.b", "c.d"],
        "errors": [{"message": "key 31 is gone", "region_id": 31}],
        "key": None,
    }
    assert redaction.document(document) == {
        "name": "CAFE",
        "start_key": "",
        "end_key": "?",
        "tables": ["?", "?"],
        "errors": [{"message": "key ? is gone", "region_id": 31}],
        "key": None,
    }
    redaction.use(False)
    assert redaction.document(document) is document
