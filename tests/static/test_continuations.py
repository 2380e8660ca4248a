"""Only the named places continue after a failed read, in the packages that decide about data."""

from collections import Counter
from pathlib import Path

import pytest

import bkctl
from bkctl.codec.text import toml_text
from tests.static.handlers import continuations

PACKAGE = Path(bkctl.__path__[0])
OTHERS = {"bench", "clients", "commands", "process", "remote", "ui"}


def places():
    return Counter(
        f"{path.relative_to(PACKAGE).with_suffix('')}:{place.function}"
        for path in sorted(PACKAGE.glob("*/**/*.py"))
        if path.relative_to(PACKAGE).parts[0] not in OTHERS
        for place in continuations(path)
    )


@pytest.mark.thorough
def test_each_place_is_named_with_its_reason():
    reasons = toml_text.loads(Path(__file__).with_name("continuations.toml").read_text())
    named, found = Counter(place for own in reasons.values() for place in own), places()
    assert not found - named, "raise the error, or use bkctl.process.files.reads"
    assert not named - found, "remove these from continuations.toml"


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("try: f()\nexcept OSError: pass", 1),
        ("try: f()\nexcept (KeyError, StorageError) as e: raise CorruptionError(e)", 1),
        ("try: f()\nexcept ReadError:\n if a: return\n raise", 1),
        ("with suppress(BkctlError): f()", 1),
        ("os.path.exists(p) or p.is_dir() or p.glob('*') or os.access(p, 0)", 4),
        ("try: f()\nexcept OSError as e: raise read_failure(p, e)", 0),
        ("with suppress(FileNotFoundError): exists(p)", 0),
    ],
)
def test_the_search_finds_each_form(tmp_path, code, count):
    (path := tmp_path / "code.py").write_text(code)
    assert len(continuations(path)) == count
