"""Generate the figures of the README and of incremental backups from the benchmark's data.

`make bench-docs` runs this module.
"""

import json
import re
from pathlib import Path
from statistics import mean

from bkctl.bench.results import BKCTL, FULL, OPENING, parse_findings

ROOT = Path(__file__).parents[2]
_MARKED = re.compile(r"(?s)(?<=<!-- figures: begin -->\n).*(?=<!-- figures: end -->)")
_WORKLOADS = {"tpcc": "TPC-C", "skewed": "Skewed updates"}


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
    rows = [
        ("", "Best case", "An old, busy store"),
        ("---",) * 3,
        (
            f"Full backup, one worker ({findings.machine['processor'].replace('(R)', '')})",
            _speed(findings, alone[-1], "freshly imported tables"),
            _speed(findings, alone[0], "updated rows"),
        ),
        (
            "Traffic of a night that changes 1%, besides the confirmation's sample",
            f"{max(_traffic(nights[f'{each}-held']) for each in _WORKLOADS):.0%} of a full "
            "backup's, with `--gc-ttl 25h`",
            f"{max(_traffic(nights[f'{each}-default']) for each in _WORKLOADS):.0%}, "
            "with GC running",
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
            f"{max(each.peak for each in steps) / 2**20:.0f} MiB with {shape.regions:,} Regions",
        ),
    ]
    return [(label, typical, best) for label, best, typical in rows]


def _ratio(findings, result):
    return next(each.wall.median for each in findings.ratios(result) if each.peer == "refscan")


def _speed(findings, result, data):
    return (
        f"{result.plain_bytes / result.wall.median / 1e6:.0f} MB/s for {data}, "
        f"{_ratio(findings, result):.1f} times the speed of a C++ baseline"
    )


def _incremental_table(nights):
    rows = (
        ("Traffic both ways", "default", _traffic),
        ("Of that, downloaded data", "default", _data),
        ("CPU time, without opening the stores", "default", _cpu),
        ("Traffic with `--gc-ttl 25h`", "held", _traffic),
        ("Of that, downloaded data", "held", _data),
    )
    return [
        ("Mean night, relative to a full backup", *_WORKLOADS.values()),
        ("---", "---:", "---:"),
        *(
            (label, *(f"{share(nights[f'{each}-{week}']):.0%}" for each in _WORKLOADS))
            for label, week, share in rows
        ),
    ]


def _traffic(chain):
    return mean(each["up"] + each["down"] for each in chain[1:]) / chain[0]["size"]


def _data(chain):
    return mean(each["data"] for each in chain[1:]) / chain[0]["size"]


def _cpu(chain):
    night, full, opening = (
        mean(each[name] for each in chain[1:] if name in each)
        for name in ("cpu", "full_cpu", "opening_cpu")
    )
    return (night - opening) / (full - opening)


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
