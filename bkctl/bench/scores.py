"""Collect the runs of a benchmark on one store, and check that all backups have the same data."""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.bench.comparison import BenchmarkInput, Contestant, ToolResult
from bkctl.bench.other_commands import Command
from bkctl.bench.results import FULL, BenchmarkRun, CommandResult, Result
from bkctl.errors import BkctlError


class Scores:
    """The benchmark measurements on one store; `dropped` names the failed tools and commands."""

    def __init__(self, subject: BenchmarkInput) -> None:
        self._subject = subject
        self._runs: dict[Contestant, list[ToolResult]] = {}
        self._content: dict[bool, tuple[int, int, int]] = {}
        self._commands: dict[Command, list[tuple[BenchmarkRun, int]]] = {}
        self.dropped: set[str] = set()

    def add(self, contestant: Contestant, outcome: ToolResult) -> None:
        """Record one benchmark run of a tool.

        Raise BkctlError if the run backed up different data than earlier runs of the same backup
        type.
        """
        is_full = contestant.backup == FULL
        if outcome.content is not None:
            first = self._content.setdefault(is_full, outcome.content)
            if first != outcome.content:
                raise BkctlError(
                    f"{contestant} on {self._subject.name} backed up different data than earlier "
                    f"runs: {outcome.content[0]:,} key-value pairs of {outcome.content[1]:,} "
                    f"bytes, against {first[0]:,} pairs of {first[1]:,} bytes. If these numbers "
                    "are equal, only the checksums differ. Make sure that nothing writes to the "
                    "store, and run the benchmark again"
                )
        self._runs.setdefault(contestant, []).append(outcome)

    def add_command(self, command: Command, run: BenchmarkRun, kvs: int) -> None:
        """Record one run of a command other than backup, which handled `kvs` key-value pairs."""
        self._commands.setdefault(command, []).append((run, kvs))

    def drop(self, name: str) -> None:
        """Discard all measurements of a tool or command, because one of its runs failed."""
        self.dropped.add(name)
        self._runs = {each: runs for each, runs in self._runs.items() if each.tool != name}
        self._commands = {each: runs for each, runs in self._commands.items() if each.name != name}

    def results(self) -> Iterator[Result]:
        """Yield the collected benchmark measurements for each combination of tool and options."""
        for contestant, outcomes in self._runs.items():
            kvs, plain_bytes, _ = self._content[contestant.backup == FULL]
            yield Result(
                tool=contestant.tool,
                store=self._subject.name,
                backup=contestant.backup,
                codec=contestant.codec,
                jobs=contestant.jobs,
                kvs=None if outcomes[0].content is None else kvs,
                plain_bytes=plain_bytes,
                size=outcomes[-1].size,
                runs=tuple(outcome.run for outcome in outcomes),
            )

    def command_results(self) -> Iterator[CommandResult]:
        """Yield the collected measurements of each command other than backup."""
        for command, outcomes in self._commands.items():
            runs, counts = zip(*outcomes, strict=True)
            yield CommandResult(
                command.name, self._subject.name, command.jobs or 1, counts[-1], runs=runs
            )
