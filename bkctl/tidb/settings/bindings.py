"""Writes the statements that create a global SQL binding again, also for renamed tables.

TiDB stores the hinted query as its parser prints it: every name is in backquotes, and every table
has its database. Source: TiDB's bindinfo package.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.tidb.schema.ddl import quoted, string_literal

_NAME = r"`(?:[^`]|``)+`"
# A literal is printed with doubled quotes, and without escapes.
_TOKEN = re.compile(rf"'(?:[^']|'')*'|/\*\+|\*/|\?|(?:@|AS )?{_NAME}(?:\.(?:{_NAME}|\*))*")
_INNERMOST = re.compile(r"\([^()]*\)")
# Without names and parentheses, only these words can be part of a join that has no condition.
_OPEN_JOIN = re.compile(
    r"(?<!NATURAL )(?<!LEFT )(?<!RIGHT )JOIN(?: |PARTITION|USE|FORCE|IGNORE|INDEX)*$"
)

type _Table = tuple[str, str]


class Binding(Struct, frozen=True):
    """A binding's hinted `query`, and whether it `is_enabled`."""

    query: str
    is_enabled: bool

    def references(self) -> set[_Table]:
        """Return the first two parts, in lower case, of each qualified name in the query."""
        found = (_parts(each.lower()) for each in _TOKEN.findall(self.query))
        return {(each[0], each[1]) for each in found if len(each) > 1}

    def statements(self, names: Mapping[_Table, _Table]) -> Iterator[str]:
        """Yield the statements. `names` maps old table names, in lower case, to the new ones."""
        query = self._renamed(names)
        # USING would be read as part of such a join. The form without FOR is not in TiDB 7.5.
        original = "" if _ends_in_open_join(query) else f"FOR {query} "
        texts = [f"CREATE GLOBAL BINDING {original}USING {query}"]
        texts += [f"SET BINDING DISABLED FOR {query}"] * (not self.is_enabled)
        # Outside a string, a client would remove the hints as comments.
        for text in texts:
            yield f"SET @bkctl = {string_literal(text)}"
            yield "PREPARE bkctl FROM @bkctl"
            yield "EXECUTE bkctl"

    def _renamed(self, names: Mapping[_Table, _Table]) -> str:
        tokens = _TOKEN.findall(self.query)
        aliases = {_parts(e[3:].lower())[0] for e in tokens if e.startswith("AS ")}
        short = {e[1]: names[e][1] for e in self.references() if e in names and e[1] not in aliases}
        is_hint = False

        def renamed(match: re.Match[str]) -> str:
            nonlocal is_hint
            token = match[0]
            if token in ("/*+", "*/"):
                is_hint = token == "/*+"
            if not (parts := _parts(token)):
                return "1" if token == "?" else token  # A binding matches any value.
            folded, rest = tuple(each.lower() for each in parts), ".*" * token.endswith("*")
            if len(folded) > 1 and (new := names.get((folded[0], folded[1]))):
                return quoted(*new, *parts[2:]) + rest
            # A table's name stands alone in a hint, and before a column.
            if folded[0] in short and len(parts) + bool(rest) == (1 if is_hint else 2):
                return quoted(short[folded[0]], *parts[1:]) + rest
            return token

        return _TOKEN.sub(renamed, self.query)


def _ends_in_open_join(query: str) -> bool:
    """Return whether a query ends in a join without a condition, as TiDB stores `FROM a, b`."""
    words = _TOKEN.sub("", query)
    while _INNERMOST.search(words):
        words = _INNERMOST.sub("", words)
    return _OPEN_JOIN.search(words) is not None


def _parts(token: str) -> list[str]:
    """Return the unquoted parts of a name, or none for another token."""
    found = re.findall(_NAME, token) if token.startswith("`") else []
    return [each[1:-1].replace("``", "`") for each in found]
