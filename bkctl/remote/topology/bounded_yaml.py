"""Parse a YAML document strictly, and within limits on its size after aliases are expanded.

PyYAML's loaders keep the last of two equal keys without a word, and do not limit what aliases and
merge keys (`<<: *anchor`) expand to. This module therefore builds the document from PyYAML's
events. Every scalar stays text, so that a user or directory named "no" or "010" is not converted.

The events come from libyaml, of which TiUP's parser is a port. PyYAML's own scanner refuses tabs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import yaml
from yaml.cyaml import CBaseLoader

_MAX_DEPTH = 32
_MAX_VALUES = 250_000
_NULLS = frozenset({"~", "null", "Null", "NULL"})
_MERGE_KEY = "<<"
# TiUP also accepts tabs before a comment and on an empty line in places where libyaml does not.
_BLANKS_WITHOUT_CONTENT = re.compile(r"^[ \t]+(?=[#\r]|$)", re.MULTILINE)


class InvalidYamlError(ValueError):
    """A text is not valid YAML, or exceeds the limits. The message is one line."""


def parse_yaml(text: str) -> object:
    """Return the only document in `text` as dicts, lists and strings, with "" for a null.

    Raise InvalidYamlError if there is a syntax error, a repeated key, or too much content.
    """
    return _ValueBuilder(_events(text)).document()


def _events(text: str) -> Iterator[yaml.Event]:
    text = _BLANKS_WITHOUT_CONTENT.sub(lambda blanks: " " * len(blanks[0]), text)
    try:
        yield from yaml.parse(text, CBaseLoader)
    except (yaml.YAMLError, UnicodeError) as e:
        reason = " ".join(str(e).replace('in "<unicode string>", ', "at ").split())
        raise InvalidYamlError(reason[:300]) from None


def _error(event: yaml.Event, problem: str) -> InvalidYamlError:
    line = 1 if event.start_mark is None else event.start_mark.line + 1
    return InvalidYamlError(f"line {line}: {problem}")


class _ValueBuilder:
    """Builds Python values from YAML events, and limits their size with aliases expanded."""

    def __init__(self, events: Iterator[yaml.Event]) -> None:
        self._events = events
        self._count = 0
        self._anchors: dict[str, tuple[object, int]] = {}

    def document(self) -> object:
        document: object = ""
        for event in self._events:
            if isinstance(event, yaml.NodeEvent):
                value = self._value(event, 0)
                if value and document:
                    raise _error(event, "a second document starts here; keep only one")
                document = value or document
        return document

    def _value(self, event: yaml.Event, depth: int) -> object:
        if depth > _MAX_DEPTH:
            raise _error(event, f"there are more than {_MAX_DEPTH} levels of nesting")
        assert isinstance(event, yaml.NodeEvent)
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _error(event, "this alias refers to no value that ends before it")
            value, count = self._anchors[event.anchor]
            self._add(event, count)
            return value
        count_before = self._count
        self._add(event, 1)
        if isinstance(event, yaml.ScalarEvent):
            value = "" if event.value in _NULLS and not event.style else event.value
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._value(each, depth + 1) for each in self._children()]
        else:
            value = self._mapping(depth + 1)
        if event.anchor is not None:
            self._anchors[event.anchor] = value, self._count - count_before
        return value

    def _add(self, event: yaml.Event, count: int) -> None:
        self._count += count
        if self._count > _MAX_VALUES:
            raise _error(
                event, f"there are more than {_MAX_VALUES:,} values once aliases are expanded"
            )

    def _children(self) -> Iterator[yaml.Event]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self, depth: int) -> dict[str, object]:
        own: dict[str, object] = {}
        merged: dict[str, object] = {}
        for event in self._children():
            key = self._value(event, depth)
            if not isinstance(key, str):
                raise _error(event, "a key must be text, not a list or a mapping")
            if key in own:
                raise _error(event, f"the key {key[:80]!a} is repeated; keep only one")
            value = own[key] = self._value(next(self._events), depth)
            if key == _MERGE_KEY:
                for source in reversed(value) if isinstance(value, list) else [value]:
                    if not isinstance(source, dict):
                        raise _error(event, "<< must refer to a mapping or a list of mappings")
                    merged.update(source)
        own.pop(_MERGE_KEY, None)
        return merged | own
