"""Tests that all references to pages and headings of the manual resolve."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.blocks import PAGES
from tests.support.oracles import ROOT

pytestmark = pytest.mark.thorough

_LINK = re.compile(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)")
_SUFFIXES = {".py", ".sh", ".toml", ".yaml", ".yml", ""}
_HEADING = re.compile(r"^#+ (.+)$", re.M)
_CODE = re.compile(r"^```.*?^```$", re.M | re.S)


def anchors_of(page: Path) -> list[str]:
    """Return the anchors that GitHub gives a page's headings."""
    headings = _HEADING.findall(_CODE.sub("", page.read_text("utf-8")))
    return [re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_between_pages_resolve(page: Path) -> None:
    for path, anchor in _LINK.findall(_CODE.sub("", page.read_text("utf-8"))):
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), path
        assert not anchor or anchors_of(target).count(anchor) == 1, f"{path}#{anchor}"


def test_the_readme_lists_every_page() -> None:
    listed = _LINK.findall((ROOT / "README.md").read_text("utf-8").partition("\n## Manual\n")[2])
    assert {ROOT / path for path, _ in listed} >= set(ROOT.glob("docs/*.md"))


def test_referenced_pages_exist() -> None:
    files = [*PAGES, ROOT / "Makefile"]
    for folder in ("bkctl", "examples", "tests"):
        files += [path for path in (ROOT / folder).rglob("*") if path.suffix in _SUFFIXES]
    for file in filter(Path.is_file, files):
        for name in re.findall(r"(?:\bdocs/|`)([\w-]+\.md)\b", file.read_text("utf-8", "replace")):
            assert (ROOT / "docs" / name).exists() or (ROOT / name).exists(), f"{file}: {name}"


def test_cited_examples_are_installed_with_the_manual() -> None:
    installed = re.findall(r'(?m)^"(examples/.+)" =', (ROOT / "pyproject.toml").read_text())
    for page in ROOT.glob("docs/*.md"):
        text = page.read_text("utf-8")
        for name in re.findall(r"\bexamples/[\w/.-]*\w", text):
            assert (ROOT / name).exists()
            assert name.startswith(tuple(installed)) or "a checkout" in text, f"{page}: {name}"
