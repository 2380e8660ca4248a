"""Find the places in the source where a failed read can end without being raised."""

import ast
import re
from functools import cache
from typing import NamedTuple

_READ_ERRORS = re.compile(
    r"\b((Base)?Exception|(OS|Bkctl|Storage|Read|StoreRead|UnreadableFile|Outage)Error"
    r"|_?UNREADABLE|_LEFT_TO_ROCKSDB)\b"
)
_CONCLUSIONS = re.compile(r"(Corruption|Damaged\w+|NotFound|Denied)Error\(|unreadable_base\(")
_PROBES = re.compile(
    r"os\.path\.(l?exists|isdir|isfile|islink)|os\.(access|f?walk)|glob\.iglob|.*\.r?glob"
)
_PATHLIB_PROBES = "exists", "is_file", "is_dir", "is_symlink"


class Place(NamedTuple):
    function: str
    lines: range


@cache
def continuations(path):
    """Return the handlers and the lookups of a file that go on after a failed read."""
    return list(_search(ast.parse(path.read_text()), "module"))


def _search(node, function):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    if isinstance(node, ast.Try):
        lines = range(node.lineno, node.body[-1].end_lineno + 1)
        yield from (Place(function, lines) for each in node.handlers if _absorbs(each))
    elif _is_probe(node) or any(map(_suppresses, _context_managers(node))):
        yield Place(function, range(node.lineno, node.end_lineno + 1))
    for child in ast.iter_child_nodes(node):
        yield from _search(child, function)


def _context_managers(node):
    if isinstance(node, ast.With):
        return [each.context_expr for each in node.items]
    return [node.value] if isinstance(node, ast.Assign) else []


def _absorbs(handler):
    if handler.type is not None and not _READ_ERRORS.search(ast.unparse(handler.type)):
        return False
    last = handler.body[-1]
    leaves = any(isinstance(e, ast.Return | ast.Continue | ast.Break) for e in ast.walk(handler))
    return leaves or not isinstance(last, ast.Raise) or bool(_CONCLUSIONS.search(ast.unparse(last)))


def _suppresses(node):
    is_call = isinstance(node, ast.Call) and ast.unparse(node.func).endswith("suppress")
    return is_call and bool(_READ_ERRORS.search(ast.unparse(node)))


def _is_probe(node):
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return False
    if node.func.attr in _PATHLIB_PROBES and not (node.args or node.keywords):
        return True
    return bool(_PROBES.fullmatch(ast.unparse(node.func)))
