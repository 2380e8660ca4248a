"""Executable comments, which let one SQL file serve TiDB, MySQL and MariaDB.

    /*T![feature] … */   TiDB's own form. The mariadb client, and the mysql client before 8.1,
                         remove it unless they run with --comments.
    /*!99999 … */        Every client sends it. TiDB runs it, because it ignores the version
                         number. MySQL and MariaDB skip it.
    /*!80016 … */        TiDB and MySQL 8.0.16 or later run it.
    /*M!100300 … */      Only MariaDB runs it.

An export uses the second form instead of the first, so that its result does not depend on the
options of the client.
"""

from __future__ import annotations

import re

_TIDB, _MYSQL, _MARIADB = "/*!99999", "/*!80016", "/*M!100300"
_QUOTED = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`"""
_TIDB_COMMENT = re.compile(
    rf"{_QUOTED}|/\*T!(?:\[[\w,]*\])?(?P<body>(?:{_QUOTED}|[^'\"`])*?)\*/", re.DOTALL
)
_STRING_OR_NAME = re.compile(_QUOTED, re.DOTALL)


def for_tidb(sql: str) -> str:
    """Wrap `sql` in an executable SQL comment that TiDB runs, but MySQL and MariaDB skip."""
    return _commented(_TIDB, sql)


def for_tidb_and_mysql(sql: str) -> str:
    """Wrap `sql` in an executable SQL comment that TiDB and MySQL run, but MariaDB skips."""
    return _commented(_MYSQL, sql)


def for_mariadb(sql: str) -> str:
    """Wrap `sql` in an executable SQL comment that MariaDB runs, but TiDB and MySQL skip."""
    return _commented(_MARIADB, sql)


def fits_in_comment(sql: str) -> bool:
    """Return whether `sql` is safe inside an SQL comment: no quoted name in it has `/*` or `*/`."""
    return not _has_comment_mark(_with_safe_strings(sql))


def with_client_safe_comments(statement: str) -> str:
    """Rewrite the `/*T! … */` comments in a statement as `/*!99999 … */`.

    Some mysql clients strip the first form, but all of them send the second to the server.
    """

    def rewrite(found: re.Match[str]) -> str:
        return found[0] if found["body"] is None else for_tidb(found["body"].strip())

    return _TIDB_COMMENT.sub(rewrite, statement)


def _commented(opening: str, sql: str) -> str:
    """Wrap `sql` in a comment that only some servers run; `opening`, such as `/*T!`, selects them.

    Return `sql` unchanged if a quoted identifier in it contains `/*` or `*/`. Such an identifier
    could end the comment early, which would allow SQL injection.
    """
    return f"{opening} {_with_safe_strings(sql)} */" if fits_in_comment(sql) else sql


def _with_safe_strings(sql: str) -> str:
    """Escape each `/*` and `*/` in the string literals of `sql`, so that it can go in a comment.

    A backslash is put between the two characters, which does not change the string's value.
    """

    def escape(found: re.Match[str]) -> str:
        if found[0].startswith("`"):
            return found[0]
        return found[0].replace("*/", "*\\/").replace("/*", "/\\*")

    return _STRING_OR_NAME.sub(escape, sql)


def _has_comment_mark(sql: str) -> bool:
    return "*/" in sql or "/*" in sql
