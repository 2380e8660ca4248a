"""Test the HTML pages that `list --html` and `show --html` write."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from html import escape
from html.parser import HTMLParser
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.codec.tso import compose
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.pins_tags import Marks, change_marks
from bkctl.repository.backup_dir.report import KeyRange, RangeCounts, RangeError
from bkctl.repository.backup_dir.report_throughput import Pace, RangeTimings, SlowRange
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.storage.local import LocalStorage
from tests.repository.repositories import CONTENT, claim, save
from tests.support.console import bkctl
from tests.support.repository.reports import report
from tests.support.stored_report import report_fields

HOSTILE = "\"'><script>alert(1)</script><img src=x onerror=alert(1)>&amp;\x1b[2J\u202e"
NAME = f"incr-{'x' * 60}\"'><b onclick=alert(1)>&lt;"
ROW = b"t" + (1 << 63 | 77).to_bytes(8, "big") + b"_r" + (1 << 63 | 5).to_bytes(8, "big")
DAY = compose(86_400_000)
FIRST = compose(1_795_428_900_000)
WIDTHS = (390, 1280)

_VOID = {"meta", "br"}
_TAGS = re.compile(
    "html|head|meta|title|style|body|h[123]|p|span|div|b|small|i|section|svg|rect|d[ltd]|footer"
)
_ATTRIBUTES = re.compile(
    "lang|charset|name|content|http-equiv|class|style|viewbox|preserveaspectratio|x|y|width|height"
)
_PLACE = re.compile(r"(--steps|left|width):[\d.]+%?(;width:[\d.]+%)?")


class Page(HTMLParser):
    """Extracts an HTML page's text, and rejects bad nesting and unexpected tags or attributes."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self.text = ""
        self._open: list[str] = []
        self.feed(source)
        self.close()
        assert self._open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert _TAGS.fullmatch(tag)
        for name, value in attrs:
            assert _ATTRIBUTES.fullmatch(name)
            assert name != "style" or _PLACE.fullmatch(value or "")
        if tag not in _VOID:
            self._open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self._open[-1:] != ["style"]:
            self.text += data


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a repository with a full, an incremental, a corrupt and an unfinished backup.

    The incremental backup has strings that must be escaped in HTML.
    """
    folder = tmp_path_factory.mktemp("pages")
    storage = LocalStorage(folder / "repo")
    for number, name in enumerate(("full", NAME, "torn")):
        start_ts, end_ts = FIRST + (number - 1) * DAY if number else 0, FIRST + number * DAY
        backup_dir = claim(storage, name, start_ts, end_ts)
        files = tuple(
            BackupFile(
                f"1_{region}_1_{'0' * 64}_1_{cf}.sst",
                b"",
                ROW,
                ROW + b"\xff",
                start_ts,
                end_ts,
                0,
                10 * region,
                900 * region,
                cf,
                len(CONTENT),
            )
            for region in range(1, 31)
            for cf in ("default", "write")
        )
        save(backup_dir, folder, *(file.name for file in files))
        slow = SlowRange(7, ROW, b"", 3, RangeTimings(2.5, 0.5), 10, 900)
        told = structs.replace(
            report(name, start_ts, end_ts),
            ranges=RangeCounts(30, 30, 0, 0),
            seconds=75.5,
            pace=Pace(0.5, tuple(range(1, 150)), (slow,)),
        )
        if name == NAME:
            error = RangeError(3, ROW, b"", HOSTILE, f"key {ROW.hex().upper()} {HOSTILE}")
            files = (*files[:-1], structs.replace(files[-1], cf="<i>write"))
            told = structs.replace(told, errors=(error,), gaps=(KeyRange(HOSTILE.encode(), ROW),))
        backup_dir.publish(BackupMeta(7, "", files, start_ts, end_ts), told)
    change_marks(storage, BackupDir(storage, NAME), lambda _: Marks(True, ("<i>monthly</i>",)))
    storage.write("torn/backupmeta", b"\xff")
    claim(storage, "open", FIRST + DAY, FIRST + 2 * DAY)
    return folder / "repo"


@pytest.fixture(scope="module")
def pages(repository: Path) -> dict[str, str]:
    """Return the HTML of `list`, and of `show` for a published and an unfinished backup."""
    return {
        "list": page_of(repository, "list"),
        "show": page_of(repository, "show", NAME),
        "unfinished": page_of(repository, "show", "open"),
    }


def page_of(repository: Path, *command: str) -> str:
    path = repository.parent / "page.html"
    outcome = bkctl(*command, "--storage", repository, "--html", path)
    assert (outcome.code, outcome.stdout, outcome.stderr) == (0, "", "")
    return path.read_text("utf-8")


def test_all_values_are_escaped_as_text(pages: dict[str, str]) -> None:
    for name, source in pages.items():
        text = Page(source).text
        assert "\x1b" not in source
        assert "\u202e" not in source
        if name != "unfinished":
            assert NAME in text
    assert "<i>monthly</i>" in Page(pages["list"]).text
    assert "<i>write" in Page(pages["show"]).text


def test_the_list_page_shows_backups_and_problems(pages: dict[str, str]) -> None:
    text = Page(pages["list"]).text
    assert "2complete backups" in text
    assert "torn: damaged; " in text
    assert "open: unfinished; started by host h, pid 1" in text
    assert "full, 2026-11-23 10:15" in text
    assert "2026-11-23 10:15 to 11-24 10:15 · pinned" in text


def test_the_backup_page_shows_its_chain_and_statistics(pages: dict[str, str]) -> None:
    text = Page(pages["show"]).text
    for told in (
        "Backup chain, in restore order",
        "region 7 and 2 neighbourst77_r5 to (end)3.0s",
        "up to 295 B/s",
        "\n0s1m15s\n",
        "1m16sduration",
        "and 10 smaller regions, 500 B",
        "no region covered",
    ):
        assert told in text
    assert pages["show"].count("<rect") == 75


def test_missing_throughput_data_is_noted(repository: Path) -> None:
    path = repository / "full" / "report.json"
    before = path.read_bytes()
    told = report_fields(before)
    del told["pace"]
    path.write_text(json.dumps(told))
    try:
        source = page_of(repository, "show", "full")
    finally:
        path.write_bytes(before)
    assert "No throughput data" in source
    assert "<rect" not in source


def test_redacted_pages_have_no_keys(repository: Path) -> None:
    path = repository.parent / "redacted.html"
    outcome = bkctl("show", NAME, "--storage", repository, "--redact", "--html", path)
    assert outcome.code == 0
    text = Page(path.read_text("utf-8")).text
    assert "region 7 and 2 neighbours? to (end)" in text
    for key in (ROW.hex().upper(), "t77"):
        assert key not in text


def test_a_page_is_replaced_atomically_with_the_users_umask(repository: Path) -> None:
    folder = repository.parent / "www"
    folder.mkdir()
    path = folder / "backups.html"
    path.write_text("before")
    os.link(path, folder / "other")
    before = os.umask(0o022)
    try:
        outcome = bkctl("list", "--storage", repository, "--html", path, "--json")
    finally:
        os.umask(before)
    assert len(outcome.document["backups"]) == 4
    assert path.stat().st_mode & 0o777 == 0o644
    assert (folder / "other").read_text() == "before"
    assert sorted(each.name for each in folder.iterdir()) == ["backups.html", "other"]


def test_a_page_that_cannot_be_written_is_refused_before_anything_is_read(tmp_path: Path) -> None:
    for command in ("list", "show"):
        for path in (tmp_path, tmp_path / "none" / "page.html", "/dev/full"):
            outcome = bkctl(command, "--storage", tmp_path / "nowhere", "--html", path)
            assert outcome.code == 2
            assert f"--html {path}: cannot be written" in outcome.stderr
            assert outcome.stderr.count("\n") == 1


def test_pages_fit_any_browser_width(pages: dict[str, str], tmp_path: Path) -> None:
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        pytest.skip("there is no Chromium here")
    frames = "".join(
        f'<iframe id="{name} {width}" style="width:{width}px" srcdoc="{escape(source)}"></iframe>'
        for name, source in pages.items()
        for width in WIDTHS
    )
    script = """onload = () => document.body.textContent = JSON.stringify(
        [...document.querySelectorAll("iframe")].map(frame => [
            frame.id, frame.contentDocument.documentElement.scrollWidth,
            frame.contentDocument.querySelectorAll("section").length]))"""
    whole = tmp_path / "frames.html"
    whole.write_text(f"<!DOCTYPE html><body>{frames}<script>{script}</script>", "utf-8")
    done = subprocess.run(
        [
            *(browser, "--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"),
            *("--enable-logging=stderr", f"--user-data-dir={tmp_path / 'profile'}"),
            *("--dump-dom", whole.as_uri()),
        ],
        env={**os.environ, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert "CONSOLE" not in done.stderr
    measured = json.loads(re.search(r"\[\[.*\]\]", done.stdout)[0])  # type: ignore[index]
    assert [(name, width) for name, width, _ in measured] == [
        (f"{name} {width}", width) for name in pages for width in WIDTHS
    ]
    assert all(sections for _, _, sections in measured)
