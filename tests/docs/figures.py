"""Generate the figures of the README and of incremental backups from the benchmark's data.

`make bench-docs` runs this module.
"""

import json
import re
from pathlib import Path

from bkctl.bench.results import BKCTL, FULL, OPENING, parse_findings

ROOT = Path(__file__).parents[2]
_MARKED = re.compile(r"(?s)(?<=<!-- figures: begin -->\n).*(?=<!-- figures: end -->)")
_NIGHTS = {"changed": "Unchanged", "collected": "All rewritten, with GC"}


def pages():
    """Return the text of each page with current figures, by its path."""
    findings = parse_findings(json.loads((ROOT / "docs/benchmark.json").read_text()))
    nights = json.loads((ROOT / "docs/benchmark-incremental.json").read_text())
    tables = {
        ROOT / "README.md": _headline_table(findings, nights),
        ROOT / "docs/benchmark.md": _incremental_table(nights),
    }
    texts = {}
    for path, rows in tables.items():
        before, after = _MARKED.split(path.read_text())
        table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
        texts[path] = f"{before}\n{table}\n{after}"
    return texts


def _headline_table(findings, nights):
    full = [each for each in findings.results if (each.tool, each.backup) == (BKCTL, FULL)]
    alone = sorted((each for each in full if each.jobs == 1), key=lambda e: _ratio(findings, e))
    shape, steps = findings.production.shape, findings.production.steps
    opening = next(each for each in steps if (each.step, each.tool) == (OPENING, BKCTL))
    peaks = [round(each.peak / 2**20) for each in full]
    return [
        ("", "Fast case", "Slow case"),
        ("---",) * 3,
        (
            f"Full backup, one worker ({findings.machine['processor'].replace('(R)', '')})",
            *(_speed(findings, each) for each in (alone[-1], alone[0])),
        ),
        (
            "Incremental backup of a 1% change",
            f"{_share(nights['changed'])} of a full backup's CPU time",
            f"{_share(nights['collected'])}, after GC has rewritten all files",
        ),
        (
            "[Opening a store](docs/large-stores.md), in every command",
            "With PD and `--flush`, the logs are skipped",
            f"{opening.cpu.median:.0f} CPU seconds for "
            f"{(shape.wal + shape.raft_log) / 2**30:.1f} GiB of WAL and Raft log",
        ),
        (
            "Memory per process of a backup",
            f"{min(peaks)} to {max(peaks)} MiB",
            f"{opening.peak / 2**20:.0f} MiB with {shape.regions:,} Regions",
        ),
    ]


def _ratio(findings, result):
    return next(each.wall.median for each in findings.ratios(result) if each.peer == "refscan")


def _speed(findings, result):
    return (
        f"{result.plain_bytes / result.wall.median / 1e6:.0f} MB/s for {result.store}, "
        f"{_ratio(findings, result):.1f} times the speed of a C++ baseline"
    )


def _incremental_table(nights):
    return [
        ("The large SST files since the base", "Full backup, CPU s", "Incremental, CPU s", "Share"),
        ("---", "---:", "---:", "---:"),
        *(
            (_NIGHTS[store], f"{cpu['full']:.1f}", f"{cpu['incremental']:.1f}", _share(cpu))
            for store, cpu in nights.items()
        ),
    ]


def _share(cpu):
    return f"{cpu['incremental'] / cpu['full']:.0%}"


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
