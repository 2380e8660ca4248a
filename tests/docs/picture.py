"""Generates docs/progress.svg, the README's picture of a backup: `make picture`.

It backs up a generated store in a pseudo-terminal, and draws two of the screens that bkctl wrote:
one during the backup, and the last one.
"""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from html import escape
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from bkctl.bench.stores import KINDS, make_store, region_map_of
from tests.support.oracles import ROOT

PICTURE = ROOT / "docs" / "progress.svg"
# The limit makes the backup last long enough for the display to estimate the remaining time.
_ARGUMENTS = (
    "backup --db tikv --region-map regions.json --storage backups --jobs 2 --read-limit 50MiB"
)
_ROWS = 3_000_000
_COLUMNS = 100
_CELL_WIDTH, _LINE_HEIGHT, _MARGIN = 8.4, 20, 16
_FONTS = "ui-monospace,Menlo,Consolas,DejaVu Sans Mono,monospace"
# Before each redraw, the display erases its lines from the bottom up.
_ERASE = re.compile(r"(\r\x1b\[2K(?:\x1b\[1A\x1b\[2K)*)")


def record_backup(directory: Path, rows: int) -> str:
    """Back up a new store in `directory`, and return all that bkctl wrote to its terminal."""
    make_store(next(kind for kind in KINDS if kind.word == "short"), rows, directory / "tikv")
    region_map_of(directory / "tikv").rename(directory / "regions.json")
    leader, follower = os.openpty()
    env = {
        "HOME": str(directory),
        "PYTHONPATH": str(ROOT),
        "PYTHONUTF8": "1",
        "TERM": "xterm-256color",
        "COLUMNS": str(_COLUMNS),
    }
    command = [sys.executable, "-m", "bkctl", *_ARGUMENTS.split()]
    with subprocess.Popen(command, cwd=directory, env=env, stdout=follower, stderr=follower) as run:
        os.close(follower)
        output = b"".join(_read_terminal(leader)).decode()
    assert run.returncode == 0, output
    return output.replace(str(directory.resolve()), "/srv")


def _read_terminal(leader: int) -> Iterator[bytes]:
    with open(leader, "rb", buffering=0) as terminal:
        try:
            while chunk := terminal.read(1 << 16):
                yield chunk
        except OSError as error:
            if error.errno != errno.EIO:  # how Linux reports that all writers have exited
                raise


def replay_screens(output: str) -> list[str]:
    """Return the content of the terminal after each redraw, with its color codes."""
    first, *rest = _ERASE.split(output.replace("\r\n", "\n"))
    screens = [first]
    for erase, text in zip(rest[::2], rest[1::2], strict=True):
        kept = screens[-1].split("\n")[: -erase.count("K")]
        screens.append("\n".join([*kept, text]))
    return screens


def draw(screens: Sequence[str]) -> str:
    """Return an SVG image with a terminal window for each screen. It uses the viewer's fonts."""
    width, top = round(_COLUMNS * _CELL_WIDTH) + 2 * _MARGIN, 0
    shapes = []
    for screen in screens:
        lines = Text.from_ansi(f"$ bkctl {_ARGUMENTS}\n{screen.rstrip()}").wrap(Console(), _COLUMNS)
        height = len(lines) * _LINE_HEIGHT + 2 * _MARGIN
        shapes.append(f'<rect y="{top}" width="{width}" height="{height}" rx="8" fill="#16181d"/>')
        for row, line in enumerate(lines, 1):
            shapes += _draw_line(line, top + _MARGIN + row * _LINE_HEIGHT - 5)
        top += height + _MARGIN // 2
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{top}" '
        f'viewBox="0 0 {width} {top}" font-family="{_FONTS}" font-size="14">'
    )
    return "\n".join([start, *shapes, "</svg>\n"])


def _draw_line(line: Text, baseline: int) -> Iterator[str]:
    """Yield an element for each run of one style, fitted to its cells whatever the font is."""
    column = 0
    for text, style, _ in line.render(Console()):
        color = MONOKAI.foreground_color
        if style and style.color:
            color = style.color.get_truecolor(MONOKAI)
        bold = ' font-weight="bold"' if style and style.bold else ""
        dim = ' opacity=".65"' if style and style.dim else ""
        if text.strip():
            yield (
                f'<text x="{_MARGIN + column * _CELL_WIDTH:g}" y="{baseline}" '
                f'textLength="{len(text) * _CELL_WIDTH:g}" fill="{color.hex}"{bold}{dim} '
                f'xml:space="preserve">{escape(text)}</text>'
            )
        column += len(text)


def main() -> None:
    """Write the picture, with the screen of the backup's second half that has the most detail."""
    with tempfile.TemporaryDirectory() as directory:
        screens = replay_screens(record_backup(Path(directory), _ROWS))
    later = screens[len(screens) // 2 :]
    busiest = max(later, key=lambda each: (each.count("worker "), -each.count(" 0 keys")))
    PICTURE.write_text(draw([busiest, screens[-1]]), "utf-8")


if __name__ == "__main__":
    main()
