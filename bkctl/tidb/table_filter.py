"""Parses and applies table filters in the syntax that br and TiDB's other tools use.

    db.table              a table by name, case-insensitive
    *  ?  [a-z]  [!a-z]   any string, any character, a character in or not in a range
    "a.b".c  `a.b`.c      names with special characters; a backslash also escapes one
    /^a\\d+$/.b            a regular expression that is searched for in the name
    !db.table             exclude; the last rule that matches a table decides
    @file                 read rules from a file, one per line; # starts a comment

Source: TiDB's table-filter package.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from itertools import dropwhile, groupby, takewhile
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.text.saved_text import decode_text
from bkctl.errors import UsageError
from bkctl.user_data import private

_MAX_FILE_BYTES = 1 << 20
# A listing of the repository holds the recorded rules of every backup in memory.
_MAX_RECORDED_CHARACTERS = 1 << 10
_HASH_COMMENT = "# sha256:"
_REGEX = re.compile(r"/((?:\\.|[^/])+)/")
_QUOTED = {quote: re.compile(f"{quote}((?:{quote}{quote}|[^{quote}])+){quote}") for quote in '"`'}
_CLASS = re.compile(r"\[(!?)((?:\\[^0-9a-zA-Z]|[^\\\]])+)\]")
_PLAIN = re.compile(r"[0-9a-zA-Z$_]|[^\x00-\x7f]")
_WILDCARD_PART = re.compile(rf"(?s:{_CLASS.pattern}|\\.|.)")


class _Rule(Struct, frozen=True):
    """One table filter rule, with a pattern for the database name and one for the table name.

    A table that matches both is included if `takes` is True, and excluded otherwise. `text` is the
    rule as the user wrote it, and `normal` is its canonical spelling, for comparing rules.
    """

    database: re.Pattern[str]
    table: re.Pattern[str]
    takes: bool
    text: str
    normal: str

    def fits(self, database: str, table: str) -> bool:
        return bool(self.database.search(database) and self.table.search(table))


class TableFilter(Struct, frozen=True):
    """A parsed `--filter` that selects tables; `texts` are the rules as the user wrote them.

    `on_unused` is called with a warning if `check_used` finds rules that match no table. With
    `on_skipped`, `select_tables` leaves out a restore's temporary tables, and calls it with a
    warning. The callbacks are not passed on to worker processes.
    """

    rules: tuple[_Rule, ...]
    texts: tuple[str, ...]
    on_unused: Callable[[str], None] | None = None
    partitions: tuple[str, ...] = ()
    """The lower-case names of the only partitions to read in each table, or none for all."""
    on_skipped: Callable[[str], None] | None = None

    def __reduce__(self) -> tuple[type[TableFilter], tuple[object, ...]]:
        return TableFilter, (self.rules, self.texts, None, self.partitions)

    @classmethod
    def parse(
        cls, texts: Iterable[str], on_unused: Callable[[str], None] | None = None
    ) -> TableFilter:
        """Parse filter rules; raise UsageError with the location and cause for an invalid rule."""
        texts = tuple(texts)
        rules: list[_Rule] = []
        for text in texts:
            stripped = text.strip(" \t")
            if stripped.startswith("@"):
                rules += _from_file(Path(stripped[1:]))
            else:
                rules += _parse(stripped, f"--filter {private(ascii(text))}")
        return cls(tuple(rules), texts, on_unused)

    @classmethod
    def of_recorded(cls, recorded: Iterable[str]) -> TableFilter | None:
        """Return the filter that a backup has recorded, or None if its rules are not available."""
        texts = tuple(recorded)
        if not texts or any(text.lstrip(" \t").startswith("@") for text in texts):
            return None
        try:
            return cls.parse(texts)
        except UsageError:
            return None

    @property
    def recorded(self) -> tuple[str, ...]:
        """The rules in the canonical form that a backup records, so that filters can be compared.

        This form does not depend on case, quotes, comments, repetitions, the use of a file, or the
        order within a run of include rules or of exclude rules. A long list is recorded as it was
        specified, with its hash.
        """
        effective = dropwhile(lambda rule: not rule.takes, self.rules)
        runs = groupby(effective, lambda rule: rule.takes)
        rules = tuple(text for _, run in runs for text in sorted({rule.normal for rule in run}))
        if 0 < sum(map(len, rules)) <= _MAX_RECORDED_CHARACTERS:
            return rules
        digest = hashlib.sha256(ascii(rules).encode()).hexdigest()
        specified = (text for text in self.texts if not text.startswith(_HASH_COMMENT))
        return *specified, _HASH_COMMENT + digest

    def case_sensitive(self) -> TableFilter:
        """Return a filter with the same rules, in which the case of the names matters."""
        rules = (
            replace(e, database=re.compile(e.database.pattern), table=re.compile(e.table.pattern))
            for e in self.rules
        )
        return replace(self, rules=tuple(rules))

    def takes(self, database: str, table: str) -> bool:
        """Return whether the filter selects a table; the last matching rule decides."""
        for rule in reversed(self.rules):
            if rule.fits(database, table):
                return rule.takes
        return False

    def names(self, database: str, table: str) -> bool:
        """Return whether an include rule has a table's exact name, which needs no quotes."""
        return any(e.takes and e.normal == f"{database}.{table}".lower() for e in self.rules)

    def mentions(self, word: str, database: str, table: str) -> bool:
        """Return whether an include rule that matches a table contains a lower-case `word`."""
        return any(e.takes and word in e.normal and e.fits(database, table) for e in self.rules)

    def includes(self, other: TableFilter) -> bool:
        """Return whether the rules prove that this filter selects every table that `other` does."""

        def includes_rule(wanted: _Rule) -> bool:
            if name := re.fullmatch(r"([\w$]+)\.([\w$]+)", wanted.normal):
                return self.takes(name[1], name[2])
            broader = wanted.normal, re.sub(r"^([\w$]+)\..*", r"\1.*", wanted.normal), "*.*"
            final = takewhile(lambda rule: rule.takes, reversed(self.rules))
            return any(rule.normal in broader for rule in final)

        is_equal = self.recorded == other.recorded
        return is_equal or all(includes_rule(rule) for rule in other.rules if rule.takes)

    def check_used(self, selected: Iterable[tuple[str, str]]) -> None:
        """Warn through `on_unused` about include rules that match no table in `selected`.

        `selected` has (database name, table name) pairs.
        """
        unused = [rule for rule in self.rules if rule.takes]
        for database, table in selected:
            unused = [rule for rule in unused if not rule.fits(database, table)]
        if unused and self.on_unused is not None:
            texts = ", ".join(dict.fromkeys(rule.text for rule in unused))
            self.on_unused(
                f"--filter: no table is selected by {private(texts)}; check the spelling"
            )

    def takes_database(self, database: str) -> bool:
        """Return whether the filter selects a database as such, as `db.*` does."""
        return self.takes(database, "")

    def may_take_from(self, database: str) -> bool:
        """Return False if the filter selects no table of a database, whatever the table's name."""
        return any(rule.takes and rule.database.search(database) for rule in self.rules)


def _from_file(path: Path) -> list[_Rule]:
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
        lines = decode_text(data).splitlines()
    except (OSError, ValueError) as e:
        raise UsageError(
            f"--filter @{path}: cannot read the filter file: {e}; check the path after @"
        ) from None
    if len(data) > _MAX_FILE_BYTES:
        raise UsageError(
            f"--filter @{path}: the filter file is longer than {_MAX_FILE_BYTES} bytes; use "
            "wildcards to shorten it"
        )
    rules: list[_Rule] = []
    for number, line in enumerate(lines, 1):
        where = f"--filter @{path}: line {number}"
        if line.strip(" \t").startswith("@"):
            raise UsageError(
                f"{where}: a filter file cannot include another file with @; copy that file's "
                "rules into it"
            )
        rules += _parse(line.strip(" \t"), where)
    return rules


def _parse(text: str, where: str) -> list[_Rule]:
    """Parse one line of a table filter, such as `!shop.tmp_*`.

    Return a list with the line's rule, or an empty list for a comment or a blank line. `where`
    identifies the line in error messages.
    """
    if not text or text.startswith("#"):
        return []
    takes = not text.startswith("!")
    names = text if takes else text[1:]
    database, rest = _pattern(names, where)
    dot = len(names) - len(rest)
    if not rest.startswith("."):
        raise UsageError(f"{where}: a dot is missing between database and table; write db.table")
    table, rest = _pattern(rest[1:], where)
    if rest:
        raise UsageError(
            f"{where}: {private(ascii(rest))} is left over after the table name in this filter "
            "rule; write the rule as db.table"
        )
    normal = f"{'' if takes else '!'}{_normalized(names[:dot])}.{_normalized(names[dot + 1 :])}"
    return [_Rule(database, table, takes, text, normal)]


def _normalized(pattern: str) -> str:
    """Return a valid name pattern in lower case, with quotes only if the name needs them."""
    if pattern[0] == "/":
        return pattern
    if (quote := pattern[0]) in _QUOTED:
        name = pattern[1:-1].replace(quote * 2, quote)
    else:
        parts = [found[0] for found in _WILDCARD_PART.finditer(pattern)]
        if any(part[0] in "*?[" for part in parts):
            return "".join(map(_lower, parts))
        name = "".join(part[-1] for part in parts)
    name = "".join(map(_lower, name))
    return name if all(map(_PLAIN.match, name)) else f"`{name.replace('`', '``')}`"


def _lower(part: str) -> str:
    """Return a single letter in lower case, and anything else unchanged."""
    return lower if len(lower := part.lower()) == 1 else part


def _pattern(text: str, where: str) -> tuple[re.Pattern[str], str]:
    """Parse the name pattern at the start of `text`, and return it with the remaining text."""
    if not text:
        raise UsageError(f"{where}: a database or table name is missing; write db.table")
    if text[0] == "/":
        match = _REGEX.match(text)
        if match is None:
            raise UsageError(
                f"{where}: the regular expression has no closing /; write it like /^shop/.orders"
            )
        return _compiled(match[1].replace("\\/", "/"), where), text[match.end() :]
    if text[0] in _QUOTED:
        match = _QUOTED[text[0]].match(text)
        if match is None:
            raise UsageError(
                f"{where}: the quoted name has no closing {text[0]}; add one after the name"
            )
        name = match[1].replace(text[0] * 2, text[0])
        return _compiled(rf"\A{re.escape(name)}\Z", where), text[match.end() :]
    return _wildcards(text, where)


def _wildcards(text: str, where: str) -> tuple[re.Pattern[str], str]:
    pattern, at = [r"(?s:\A"], 0
    while at < len(text) and text[at] != ".":
        part, at = _character(text, at, where)
        pattern.append(part)
    if not at:
        raise UsageError(f"{where}: a database or table name is missing; write db.table")
    return _compiled("".join([*pattern, r"\Z)"]), where), text[at:]


def _character(text: str, at: int, where: str) -> tuple[str, int]:
    """Translate the character, wildcard or `[...]` class at offset `at` of a filter pattern.

    Return the equivalent regular expression and the offset that follows it.
    """
    character = text[at]
    if character in "*?":
        return ".*" if character == "*" else ".", at + 1
    if character == "\\":
        escaped = text[at + 1 : at + 2]
        if not escaped or re.match("[0-9a-zA-Z]", escaped):
            raise UsageError(
                f"{where}: a backslash must be followed by a special character, not by a letter "
                "or digit; remove the backslash"
            )
        return re.escape(escaped), at + 2
    if character == "[":
        match = _CLASS.match(text, at)
        if match is None:
            raise UsageError(f"{where}: the character class has no closing ]; write it like [a-z]")
        # Escape the characters that Python, unlike Go, treats as set operators in a class.
        inside = re.sub(r"\\.|[\[&~|^]", lambda found: f"\\{found[0][-1]}", match[2])
        return f"[{'^' if match[1] else ''}{inside}]", match.end()
    if not _PLAIN.match(character):
        raise UsageError(
            f"{where}: {private(ascii(character))} must be in a quoted name, or have a backslash "
            "before it, because table filters reserve this special character"
        )
    return re.escape(character), at + 1


def _compiled(pattern: str, where: str) -> re.Pattern[str]:
    try:
        return re.compile(pattern, re.IGNORECASE)
    except re.error as e:
        raise UsageError(
            f"{where}: invalid pattern for a database or table name: {e}; write the rule as "
            "db.table, with * as a wildcard"
        ) from None
