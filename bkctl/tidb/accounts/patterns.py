"""Parse and apply the patterns of `--accounts`.

app@10.0.%       one account; % and _ are ordinary characters
app_*@*  app?    * is any text and ? any character; without a host, any host matches
'a*b'@'%'        a name in quotes, as in SQL, has no wildcards; a backslash also escapes one
!root            exclude; the last pattern that matches an account decides
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.tidb.accounts.model import AccountName, inexact
from bkctl.user_data import private
from bkctl.verdict.notice import Notice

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
    """The parsed values of `--accounts`. With `is_strict`, each exclusion must have an effect."""

    rules: tuple[_Rule, ...]
    is_strict: bool = False

    @classmethod
    def parse(cls, texts: Iterable[str], *, is_strict: bool = False) -> AccountPatterns:
        """Parse the patterns, or raise UsageError."""
        return cls(tuple(map(_parse, texts)), is_strict)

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

    def check_used(self, names: Collection[AccountName]) -> Iterator[Notice]:
        """Yield a notice for each pattern without an effect, or raise UsageError for an exclusion.

        Unless `is_strict`, only an exclusion that takes % in a user for a wildcard is refused.
        """
        for rule in self.rules:
            what, fitting = f"--accounts {private(rule.text)}", list(filter(rule.fits, names))
            if rule.takes:
                if not fitting:
                    yield inexact(what, "no account matches this pattern")
            elif all(self.takes(each) and not self.names(each) for each in fitting):
                problem = "it excludes no account, because " + (
                    "the last matching pattern wins; move it to the end"
                    if fitting
                    else "none has this user and host (the wildcards are * and ?); correct it"
                )
                meant = _parse(rule.text.replace("%", "*"))
                if self.is_strict or (
                    "%" in rule.user.pattern and any(map(self.takes, filter(meant.fits, names)))
                ):
                    raise UsageError(f"{what}: {problem}, or remove it")
                yield inexact(what, f"{problem}, or remove it")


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
