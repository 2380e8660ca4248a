"""Parse and apply the patterns of `--accounts`.

app@10.0.%       one account; % and _ are ordinary characters
app_*@*  app?    * is any text and ? any character; without a host, any host matches
'a*b'@'%'        a name in quotes, as in SQL, has no wildcards; a backslash also escapes one
!root            exclude; the last pattern that matches an account decides
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.tidb.accounts.model import AccountName
from bkctl.user_data import private

_QUOTED = r"""'(?:[^'\\]|\\.|'')*'|"(?:[^"\\]|\\.|"")*"|`(?:[^`]|``)*`"""
_ESCAPED = r"""\\[*?\\@!'"`]"""
# A user's name can contain @, so the last one separates the host.
_HOST = rf"{_QUOTED}|(?>{_ESCAPED}|[^@])*"
_FORMS = (
    re.compile(rf"({_QUOTED})(?:@({_HOST}))?", re.DOTALL),
    re.compile(rf"((?>{_ESCAPED}|.)*)@({_HOST})", re.DOTALL),
)
_WILDCARDS = {"*": ".*", "?": "."}
_CONTROLS = {"0": "\0", "n": "\n", "r": "\r"}


class _Rule(Struct, frozen=True):
    text: str
    takes: bool
    user: re.Pattern[str]
    host: re.Pattern[str]

    def fits(self, name: AccountName) -> bool:
        return bool(self.user.fullmatch(name.user) and self.host.fullmatch(name.host))


class AccountPatterns(Struct, frozen=True):
    """The parsed values of `--accounts`."""

    rules: tuple[_Rule, ...]

    @classmethod
    def parse(cls, texts: Iterable[str]) -> AccountPatterns:
        """Parse the patterns, or raise UsageError."""
        return cls(tuple(map(_parse, texts)))

    @property
    def texts(self) -> tuple[str, ...]:
        """The patterns as the user wrote them."""
        return tuple(each.text for each in self.rules)

    def takes(self, name: AccountName) -> bool:
        """Return whether the patterns select an account."""
        return next((each.takes for each in reversed(self.rules) if each.fits(name)), False)

    def names(self, name: AccountName) -> bool:
        """Return whether a pattern that selects an account has its user without wildcards."""
        exact = re.escape(name.user)
        return any(e.takes and e.user.pattern == exact and e.fits(name) for e in self.rules)

    def unused(self, names: Iterable[AccountName]) -> list[str]:
        """Return the including patterns that match none of `names`."""
        known = list(names)
        return [each.text for each in self.rules if each.takes and not any(map(each.fits, known))]

    def check_exclusions(self, names: Iterable[AccountName]) -> None:
        """Raise UsageError for an exclusion that only fails because % in a user is no wildcard."""
        known = list(names)
        for rule in (e for e in self.rules if not e.takes and "%" in e.user.pattern):
            meant = _parse(rule.text.replace("%", "*"))
            if not any(map(rule.fits, known)) and any(
                meant.fits(each) and self.takes(each) for each in known
            ):
                raise UsageError(
                    f"--accounts {private(rule.text)} excludes no account, because the wildcards "
                    f"are * and ?; write {private(meant.text)}, or remove it"
                )


def pattern_of(name: AccountName) -> str:
    """Return a pattern that selects exactly one account."""
    return "@".join(name) if re.fullmatch(r"[\w%.:-]+", "".join(name)) else str(name)


def _parse(text: str) -> _Rule:
    if not (pattern := text.removeprefix("!")):
        raise UsageError(f"--accounts {private(ascii(text))} is empty; write NAME@HOST, or '*@*'")
    found = next(filter(None, (each.fullmatch(pattern) for each in _FORMS)), None)
    user, host = found.groups("*") if found else (pattern, "*")
    return _Rule(
        text,
        pattern == text,
        re.compile(_expression(user), re.DOTALL),
        re.compile(_expression(host), re.DOTALL | re.IGNORECASE),
    )


def _expression(part: str) -> str:
    """Translate a user or a host into a regular expression."""
    if not re.fullmatch(_QUOTED, part, re.DOTALL):
        pieces = re.findall(f"{_ESCAPED}|.", part, re.DOTALL)
        return "".join(_WILDCARDS.get(each) or re.escape(each[-1]) for each in pieces)
    if (quote := part[0]) == "`":
        return re.escape(part[1:-1].replace("``", "`"))
    escape = re.compile(rf"\\(.)|{quote}{quote}", re.DOTALL)
    return re.escape(escape.sub(lambda e: _CONTROLS.get(e[1], e[1] or quote), part[1:-1]))
