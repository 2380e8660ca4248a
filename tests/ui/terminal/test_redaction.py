from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl import user_data
from bkctl.codec.text.json_struct import Sentence, decode, encode
from bkctl.errors import UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.schema.table_names import TableNames
from bkctl.ui.terminal import log, redaction, table_names
from bkctl.ui.terminal.keys import describe_key
from bkctl.ui.terminal.output import OutputRows, Page, print_csv, print_json, print_json_lists
from bkctl.ui.terminal.rows import Row, print_rows
from bkctl.ui.terminal.shell import shell_command
from bkctl.user_data import private, private_key
from tests.support.console import bkctl

KEY = b"1234"


@pytest.fixture(autouse=True)
def _redacting() -> Iterator[None]:
    redaction.use(True)
    yield
    redaction.use(False)


def test_no_message_has_an_unmarked_key() -> None:
    unmarked_keys = [
        f"{path}:{node.lineno}"
        for path in Path(user_data.__file__).parent.rglob("*.py")
        # That module formats the text that `describe_key` marks.
        if ".hex().upper()" in (source := path.read_text()) and not path.match("terminal/keys.py")
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FormattedValue)
        and ".hex().upper()" in (value := ast.unparse(node.value))
        and not value.startswith("private(")
    ]
    assert unmarked_keys == []


@pytest.mark.parametrize("key", [KEY, KEY * 50])
def test_a_range_reveals_no_key(key: bytes) -> None:
    assert redaction.text(str(KeySet((KeyRange(b"0" + key, b"1" + key),)))) == "[?, ?)"


def test_human_readable_keys_are_redacted() -> None:
    assert redaction.text(describe_key(KEY)) == "?"
    assert redaction.text(describe_key(b"", "(start)")) == "(start)"


@pytest.mark.parametrize(("is_on", "shown"), [(True, "table ?!"), (False, "table a.b!")])
def test_every_way_out_renders_marks(capsys, monkeypatch, is_on: bool, shown: str) -> None:
    redaction.use(is_on)
    message = f"table {private('a.b')}!"
    page = Page(80, is_styled=True)
    page.line(f"{page.bold(message)} {message}")
    print_json({"notes": [{"text": message}]})
    print_json_lists([("rows", OutputRows(("a", "b"), [(message, [message])]))], {"c": message})
    print_csv(("a",), [(message,)])
    log.info("note", message)
    monkeypatch.setattr(log._CurrentLog, "format", log.LogFormat.JSON)
    log.info("note", message, reasons=[message])
    assert "".join(capsys.readouterr()).count(shown) == 10


def test_marks_have_no_width_in_a_table(capsys) -> None:
    redaction.use(False)
    print_rows(Page(80, is_styled=False), ("a", "b"), [Row((private("xy"), "1"))])
    assert capsys.readouterr().out == " a  b\nxy  1\n"


def test_requested_data_keeps_the_characters_that_serve_as_marks(capsys) -> None:
    redaction.use(False)
    value = private("a")
    print_json({}, data={"row": {"c": value}})
    assert json.loads(capsys.readouterr().out) == {"row": {"c": value}}
    print_json_lists([("rows", OutputRows(("c",), [(value,)], data=("c",)))])
    assert json.loads(capsys.readouterr().out) == {"rows": [{"c": value}]}


def test_only_a_marked_key_gets_the_name_of_its_table(capsys) -> None:
    redaction.use(False)
    table_names.use(TableNames({10: "a.b"}, {}))
    key = "74800000000000000A"
    log.info("note", f"{private_key(bytes.fromhex(key))}: {shell_command([private(key)])}")
    assert capsys.readouterr().err == f"bkctl: {key} (a.b): bkctl {key}\n"


def test_a_sentence_is_stored_without_marks_and_is_read_as_private() -> None:
    stored = encode([f"table {private('a.b')}", ""])
    assert stored == b'["table a.b", ""]'
    assert list(map(redaction.text, decode(stored, list[Sentence]))) == ["?", ""]


def test_an_expected_error_matches_without_its_marks() -> None:
    with pytest.raises(UsageError, match=r"^table a\.b is gone$"):
        raise UsageError(f"table {private('a.b')} is gone")


def test_a_redacted_json_document_keeps_its_structure() -> None:
    document = {
        "name": "CAFE",
        "start_key": "",
        "end_key": "31",
        "tables": ["a.b", "c.d"],
        "errors": [{"message": f"key {private(31)} is gone", "region_id": 31}],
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


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_only_the_log_file_of_a_command_with_a_key_is_redacted(tmp_path, log_format):
    for name, words, env in (
        ("plain", (), {}),
        ("typed", ("--crypter.key-file", "key"), {}),
        ("environment", (), {"BKCTL_CRYPTER_KEY": "11" * 32}),
    ):
        to = "--storage", tmp_path, "--log-file", tmp_path / name, "--log-format", log_format
        done = bkctl("scan", *to, "--limit", "secret", *words, env=env)
        logged = (tmp_path / name).read_text()
        assert "secret" in done.stderr
        assert ("--limit" in logged, "secret" in logged) == (True, name == "plain")
