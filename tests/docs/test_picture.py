"""Tests the generator of the README's picture."""

from __future__ import annotations

import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.docs.picture import PICTURE, draw, record_backup, replay_screens


def test_a_redraw_replaces_only_the_erased_lines() -> None:
    output = "notice\r\nbar 1\r\nworker\r\x1b[2K\x1b[1A\x1b[2Kbar 2\r\nreport"
    assert replay_screens(output) == ["notice\nbar 1\nworker", "notice\nbar 2\nreport"]


@pytest.mark.thorough
def test_a_real_backup_is_drawn_without_the_machines_paths(tmp_path: Path) -> None:
    image = draw(replay_screens(record_backup(tmp_path, 1000))[-1:])
    text = "".join(ElementTree.fromstring(image).itertext())
    assert len(re.findall(r"\d+/\d+ ranges", text)) == 1
    assert "published" in text
    assert "local:///srv/backups" in text


def test_the_picture_loads_no_other_files() -> None:
    elements = ElementTree.parse(PICTURE).iter()
    assert {each.tag.partition("}")[2] for each in elements} == {"svg", "rect", "text"}
