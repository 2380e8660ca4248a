"""Records the public interface of a release: its options, and the fields of its JSON output.

    python -m tests.system.compatibility.promises NAME

This writes NAME.promises.json in this directory. It uses the program that `import bkctl` finds,
which must be the release at commit NAME. NAME.tar.zst has the data that the JSON output describes,
unless `stored.SAME_FORMATS` names another archive.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator
from enum import EnumMeta
from functools import cache
from pathlib import Path
from typing import Any

import typer

from bkctl import cli
from tests.support.console import bkctl
from tests.system.compatibility.make import FOLDER
from tests.system.compatibility.stored import Stored

Promises = dict[str, Any]


@cache
def options() -> Promises:
    """Return each command's options, with their names, kinds and defaults."""
    group = typer.main.get_command(cli.app)
    context = group.make_context("bkctl", ["tso"], resilient_parsing=True)
    found = {"": _parameters(group)}
    for name in cli.COMMANDS:
        found[name] = _parameters(group.get_command(context, name))  # type: ignore[attr-defined]
    return found


def _parameters(command: Any) -> Promises:
    found = {}
    for each in command.params:
        kind = each.param_type_name
        told = {
            "kind": "flag" if getattr(each, "is_flag", False) else kind,
            "takes_several": bool(getattr(each, "multiple", False) or each.nargs != 1),
            "is_required": each.required,
            # The last variable is the oldest.
            "variable": each.envvar[-1] if isinstance(each.envvar, list) else each.envvar,
            "choices": _choices(each),
            "default": _plain(each.default),
        }
        names = " ".join([*each.opts, *each.secondary_opts])
        found[names] = {what: value for what, value in told.items() if value}
    return found


def _choices(parameter: Any) -> list[str]:
    described = getattr(parameter, "type_descriptor", None)
    kind = getattr(described, "annotation", None)
    return [each.value for each in kind] if isinstance(kind, EnumMeta) else []


def _plain(value: object) -> str:
    return str(getattr(value, "value", value)) if value not in (None, (), []) else ""


def documents(release: str, folder: Path, *stay_locked: str) -> Promises:
    """Run commands with --json, and return the path and type of each field in their output.

    `stay_locked` are the options by which locks fail a backup, where that is not the default.
    """
    stored = Stored(release, folder / "stored")
    store, chain = stored.folder / "store", stored.folder / "chain"
    own, to = folder / "own", ("--storage", folder / "own")
    store_of = ("--db", store, "--region-map", f"{store}.regions.json")
    end = ("--end-ts", stored.end_ts("first"))
    some_key = min(stored.pairs("third"))
    runs: dict[str, tuple[object, ...]] = {
        "backup": ("backup", *store_of, *to, *end, "--name", "a", "--jobs", 1),
        "backup --incremental": ("backup", *store_of, *to, "--incremental", "--resolve-locks"),
        "backup of locked keys": (
            *("backup", *store_of, "--storage", folder / "locked"),
            *stay_locked,
        ),
        "copy": ("copy", chain, folder / "copied"),
        "delete": ("delete", "third", "--storage", folder / "copied"),
        "get": ("get", some_key, "--storage", chain),
        "list": ("list", "--storage", chain),
        "merge": ("merge", "--storage", own, "--name", "m", "--jobs", 1),
        "pin": ("pin", "a", *to),
        "prune": ("prune", "--keep-last", 1, "--storage", folder / "copied"),
        "ranges": ("ranges", *store_of),
        "regions": ("regions", "--db", store),
        "restore": ("restore", "--storage", chain, "--to", folder / "restored"),
        "scan": ("scan", "--storage", chain, "--limit", 2),
        "show": ("show", "third", "--storage", chain),
        "tag": ("tag", "a", "--add", "of=test", *to),
        "tso": ("tso", stored.end_ts("first")),
        "unpin": ("unpin", "a", *to),
        "verify": ("verify", "--all", "--storage", chain),
        "verify --against": ("verify", "third", "--storage", chain, "--against", store),
    }
    found = {}
    for name, arguments in runs.items():
        done = bkctl(*arguments, "--json")
        fields = {path: sorted(kinds) for path, kinds in _merged(json.loads(done.stdout)).items()}
        found[name] = {"exit_code": done.code, "fields": fields}
    return found


def _merged(document: object) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for path, kind in _fields(document, ""):
        found.setdefault(path, set()).add(kind)
    return found


def _fields(value: object, path: str) -> Iterator[tuple[str, str]]:
    yield path, "null" if value is None else type(value).__name__
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _fields(each, f"{path}.{key}")
    elif isinstance(value, list):
        for each in value:
            yield from _fields(each, f"{path}[]")


def main() -> None:
    """Save the options and JSON fields of the imported bkctl as NAME.promises.json."""
    release = sys.argv[1]
    with tempfile.TemporaryDirectory() as folder:
        found = {
            "options": options(),
            "documents": documents(release, Path(folder), "--no-resolve-locks"),
        }
    lines = [
        f'"{part}": {{\n'
        + ",\n".join(f'"{name}": {json.dumps(promises[name])}' for name in promises)
        for part, promises in found.items()
    ]
    path = FOLDER / f"{release}.promises.json"
    path.write_text("{\n" + "\n},\n".join(lines) + "\n}\n}\n")


if __name__ == "__main__":
    main()
