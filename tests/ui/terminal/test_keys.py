import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.text.escaped import escaped
from bkctl.commands.parsing.keys import KeyFormat, parse_key
from bkctl.ui.terminal.keys import describe_key, key_text, shorten_middle

SIGN_BIT = 1 << 63


def number(value: int) -> bytes:
    return (value + SIGN_BIT).to_bytes(8, "big")


@pytest.mark.parametrize(
    ("raw_key", "text"),
    [
        (b"t" + number(100), "t100"),
        (b"t" + number(100) + b"_r", "t100_r"),
        (b"t" + number(100) + b"_r" + number(500), "t100_r500"),
        (b"t" + number(100) + b"_r" + number(-3), "t100_r-3"),
        (b"t" + number(100) + b"_r" + number(500) + b"\0", "t100_r500_00"),
        (b"t" + number(100) + b"_r" + b"\x01ab", "t100_r_016162"),
        (b"t" + number(100) + b"_i" + number(2), "t100_i2"),
        (b"t" + number(100) + b"_i" + number(2) + b"\x03\x80", "t100_i2_0380"),
        (b"t" + number(100) + b"_i\x80", "t100_i_80"),
    ],
)
def test_tidb_keys_are_formatted_and_parsed_back(raw_key: bytes, text: str) -> None:
    assert key_text(raw_key) == text
    assert parse_key(text, KeyFormat.HEX) == raw_key
    assert parse_key(text, KeyFormat.TABLE) == raw_key


@given(
    st.integers(1, (1 << 48) - 1),
    st.sampled_from([b"", b"_r", b"_i"]),
    st.integers(-SIGN_BIT, SIGN_BIT - 1),
    st.binary(max_size=12),
)
def test_every_formatted_table_key_parses_back(
    table: int, mark: bytes, id_: int, tail: bytes
) -> None:
    raw_key = b"t" + number(table) + (mark + number(id_) + tail if mark else b"")
    assert parse_key(key_text(raw_key), KeyFormat.HEX) == raw_key


@pytest.mark.parametrize(
    "raw_key", [b"test_something_else", b"t" + number(-5), b"t" + number(100) + b"zzz", b"t100"]
)
def test_other_keys_that_begin_with_t_are_text(raw_key: bytes) -> None:
    assert key_text(raw_key) == escaped(raw_key)


def test_unprintable_bytes_are_escaped() -> None:
    assert key_text(b"a b\\\n\x00\xff") == "a b\\\\\\n\\x00\\xff"


def test_an_empty_key_is_shown_as_its_placeholder() -> None:
    assert describe_key(b"", "(end)") == "(end)"


@given(st.binary(max_size=40))
def test_escaped_text_is_printable_and_parses_back(raw_key: bytes) -> None:
    text = escaped(raw_key)
    assert text.isascii()
    assert text.isprintable()
    assert parse_key(text, KeyFormat.ESCAPED) == raw_key


@given(st.binary(max_size=60))
def test_every_key_is_described_in_one_printable_line(raw_key: bytes) -> None:
    assert key_text(raw_key).isprintable()


@given(st.text(max_size=40), st.integers(2, 50))
def test_shortening_keeps_both_ends(text: str, width: int) -> None:
    short = shorten_middle(text, width)
    assert len(short) == min(len(text), width)
    if short != text:
        head, tail = short.split("…")[0], short.rsplit("…", 1)[-1]
        assert text.startswith(head)
        assert text.endswith(tail)


def test_shortening_without_a_limit_changes_nothing() -> None:
    assert shorten_middle("abcdef", 0) == "abcdef"
    assert shorten_middle("abcdef", 5) == "ab…ef"
