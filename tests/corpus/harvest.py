"""Cuts the SQL tests of a TiDB checkout into episodes, and orders them by variety.

An episode has the statements that shaped one table until it was dropped, those of the tables that
it depends on, and the session settings of each. Only statements that define or change tables are
taken, so an episode reads no file and no other host, and stays in the database that it is run in.
"""

from __future__ import annotations

import heapq
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

MOST_DDL, MOST_DML, MOST_BYTES, MOST_PARTITIONS, MOST_COPIES = 7, 24, 60_000, 20, 3
SKIPPED_FOLDERS = {"result", "expect", "naughty_strings"}
SETTINGS = re.compile(
    r"set\s+(?:@@)?(?:session[ .])?(sql_mode|time_zone|foreign_key_checks|auto_increment_\w+"
    r"|allow_auto_random_explicit_insert|default_collation_for_utf8mb4|tidb_skip_\w+_check"
    r"|tidb_row_format_version|tidb_opt_write_row_id|tidb_allow_remove_auto_inc"
    r"|tidb_enable_(?:clustered_index|auto_increment_in_generated))\s*=\s*(.*)",
    re.I | re.S,
)
UNWANTED = re.compile(
    r"\b(mysql|\w+_schema)`?\.|\b(sleep|benchmark|load_file|get_lock)\s*\(|://|\btiflash\b"
    r"|\bplacement\b|\battributes\b|\bcompact\b|\bview\b.*\brecursive\b|\bstats_extended\b|\banalyze\b"
    r"|\b(repeat|[lr]pad|space)\s*\([^)]*\d{6}",
    re.I,
)
TOKEN = re.compile(
    r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|(?:`[^`]*`)+|/\*(?![!T]).*?\*/|[\w$]+|\S""", re.S
)
NAME = r"((?:`[^`]*`)+|[\w$]+)"
CREATE = re.compile(
    r"create\s+(?:(?:global\s+temporary\s+)?table|sequence|[^(]*?\bview)\s*"
    rf"(?:if\s+not\s+exists\s+)?{NAME}",
    re.I,
)
ALTER = re.compile(r"alter\s+(table|sequence)|(create\s+(unique\s+)?|drop\s+)index|truncate", re.I)
DML = re.compile(r"(insert|replace|update|delete)\b", re.I)
TYPE = re.compile(
    r"(tiny|small|medium|big|long)?(int|text|blob)|(var)?(char|binary)|integer|bool(ean)?|bit|year"
    r"|decimal|numeric|float|double|real|date|datetime|timestamp|time|enum|set|json|vector"
)
TRAIT = re.compile(
    r"unsigned|zerofill|not|default|as|stored|primary|unique|key|index|(non)?clustered|global|check"
    r"|invisible|foreign|cascade|enforced|array|update|comment|auto_\w+|current_\w+|now|ttl\w*|hash"
    r"|range|list|columns|maxvalue|interval|shard_\w+|pre_split\w+|(utf8|gbk|latin1|ascii)\w*|like"
    r"|add|drop|modify|change|rename|convert|exchange|reorganize|coalesce|remove|truncate|first"
    r"|after|cache|cycle|view|sequence|temporary|force|partition|increment|definer|union|with"
    r"|where|affinity"
)
VALUES = {
    "zero-date": r"0000-|-00",
    "hex": r"\b0x|\b[xb]'",
    "wide": r"[^\x00-\x7f]",
    "huge": r"\d{19}|\de[+-]?\d",
    "empty": r"[(, ](''|\"\")",
    "padded": r"\w +['\"][,)]",
    "escape": r"\\",
    "negative": r"[(, ]-\d",
    "ignore": r"^\w+ ignore",
}


@dataclass
class Episode:
    """`steps` build the tables. `accident` has the later changes, which an undo must revert."""

    origin: str
    steps: list[str] = field(default_factory=list)
    accident: list[str] = field(default_factory=list)


@dataclass(frozen=True, order=True)
class Statement:
    line: int
    text: str
    settings: tuple[tuple[str, str], ...]


def words(text: str) -> list[str]:
    return [each.strip("`").lower() for each in TOKEN.findall(text)]


def split(script: str) -> Iterator[tuple[int, str]]:
    """Yield each statement with its line, except those that the test expects to fail."""
    pending, fails = "", False
    for number, line in enumerate(script.split("\n"), 1):
        if line.lstrip().startswith(("#", "--")):
            fails |= bool(re.match(r"\s*--\s*error", line))
            continue
        pending += line + "\n"
        if line.rstrip().endswith(";"):
            ends = [each.end() for each in TOKEN.finditer(pending) if each[0] == ";"]
            for start, end in () if fails else pairwise([0, *ends]):
                yield number, pending[start : end - 1].strip()
            pending, fails = "", False


def scripts(checkout: Path) -> Iterator[tuple[str, str]]:
    def read(path: Path) -> str:
        return path.read_text("utf-8-sig", "surrogateescape")

    for path in sorted(checkout.glob("tests/integrationtest/t/**/*.test")):
        yield str(path.relative_to(checkout)), read(path)
    dumps = defaultdict(list)
    for tool in ("dumpling", "lightning"):
        for path in sorted(checkout.glob(f"{tool}/tests/**/*.sql")):
            if (
                SKIPPED_FOLDERS.isdisjoint(path.relative_to(checkout).parts)
                and not path.is_symlink()
            ):
                dumps[path.parent].append(path)
    for folder, paths in dumps.items():
        paths.sort(key=lambda path: "-schema" not in path.name)
        head = "set sql_mode = '';\nset allow_auto_random_explicit_insert = 1;\n"
        yield str(folder.relative_to(checkout)), head + "\n;\n".join(map(read, paths)) + ";"


def histories(script: str) -> Iterator[set[Statement]]:
    """Yield the statements of each table, view and sequence when its life ends."""
    found = re.findall(
        r"(?im)^(?:use|create (?:database|schema)(?: if not exists)?) `?(\w+)", script
    )
    qualifier = re.compile(
        "(?i)`?\\b(" + "|".join(["test", r"\w+__\w+", *found]) + r")`?\.(?=[`\w])"
    )
    live: dict[str, set[Statement]] = {}
    settings: dict[str, str] = {}
    for line, text in split(script):
        if setting := SETTINGS.match(text):
            settings[setting[1].lower()] = "default" if "@" in setting[2] else setting[2]
            continue
        created, is_drop = CREATE.match(text), re.match(r"(?i)drop\s+(table|view|sequence)", text)
        is_wanted = created or is_drop or ALTER.match(text) or DML.match(text)
        if not is_wanted or len(text) > MOST_BYTES or UNWANTED.search(text):
            continue
        text = qualifier.sub("", text)
        statement = Statement(line, text, tuple(settings.items()))
        named = [each for each in dict.fromkeys(words(text)) if each in live]
        if is_drop:
            yield from map(live.pop, named)
            continue
        if not re.search(r"(?i)\b(references|select|like|exchange|next|nextval|join)\b", text):
            named = [] if created else named[:1]
        if created := CREATE.match(text):
            name = created[1].strip("`").lower()
            if name in live:
                yield live.pop(name)
            live[name] = {statement}.union(*(live.get(each, ()) for each in named))
        elif named:
            own = live[named[0]]
            joined = {statement}.union(*(live[each] for each in named))
            for history in [each for each in live.values() if own <= each]:
                history |= joined
    yield from live.values()


def with_settings(statements: Iterable[Statement]) -> Iterator[str]:
    current: dict[str, str] = {}
    for statement in statements:
        for name, value in statement.settings:
            if current.get(name, "default").lower() != value.lower():
                current[name] = value
                yield f"SET SESSION {name} = {value}"
        yield statement.text


def episode_of(origin: str, history: set[Statement]) -> Episode | None:
    """Cut a history to the limits, and hold back the updates and deletes after its last DDL."""
    kept, counts = [], Counter[str]()
    for statement in sorted(history):
        text = statement.text.lower()
        sizes = [text.count("partition "), *map(int, re.findall(r"partitions\s+(\d+)", text))]
        kind = "ddl" if not DML.match(text) else "copy" if "select" in text else "dml"
        counts[kind] += 1
        if counts["ddl"] > MOST_DDL or max(sizes) > MOST_PARTITIONS:
            break
        if counts[kind] <= {"ddl": MOST_DDL, "copy": MOST_COPIES, "dml": MOST_DML}[kind]:
            kept.append(statement)
    shaping = [each for each in kept if not re.match(rf"(?i)truncate|{DML.pattern}", each.text)]
    if not shaping:
        return None
    tail = [each for each in kept if each > shaping[-1]]
    change = re.compile(r"update|delete|replace|insert.*on duplicate", re.I | re.S)
    steps = [e for e in kept if e not in tail or re.match(r"(?i)insert|replace", e.text)]
    accident = [each for each in tail if change.match(each.text)][:6]
    return Episode(
        f"{origin}:{kept[0].line}", list(with_settings(steps)), list(with_settings(accident))
    )


def clauses(text: str) -> Iterator[list[str]]:
    """Split DDL into the words of its columns, indexes and options."""
    level, depth, clause = int(bool(CREATE.match(text))), 0, []
    for word in words(text):
        depth += (word == "(") - (word == ")")
        if (word, depth) in ((",", level), ("(", 1 if level else -1)):
            yield clause
            clause = []
        elif level and (word, depth) == (")", 0):
            yield clause
            clause, level = [], 0
        else:
            clause.append(word)
    yield clause


def signature(episode: Episode) -> frozenset[str]:
    """Describe an episode by pairs such as (type, kind of index), without names and numbers."""
    features, types, context = set(), {}, set()
    for text in episode.steps:
        if setting := SETTINGS.match(text):
            context.add(setting[1])
            features.add(text.lower())
        elif DML.match(text):
            context |= {"rows", *(k for k, v in VALUES.items() if re.search(v, text, re.I))}
        else:
            for clause in clauses(text):
                traits = {each for each in clause if TRAIT.fullmatch(each)}
                used = {types[each] for each in clause if each in types}
                for name, kind in pairwise(clause):
                    if TYPE.fullmatch(kind) and name not in ("character", "as", "(", "="):
                        features |= {f"{old}>{kind}" for old in used}
                        types[name] = kind
                        used.add(kind)
                        break
                if traits & {"as", "default", "check", "partition"} or "( (" in " ".join(clause):
                    calls = (a for a, b in pairwise(clause) if b == "(" and a.isidentifier())
                    features |= {f"{a}()" for a in calls if not re.search(r"\d|idx|^.$", a)}
                if any(a in types and b == "(" for a, b in pairwise(clause)):
                    traits.add("prefix")
                features |= {f"{a} {b}" for a in used | traits for b in traits}
    features |= {f"{kind} {each}" for kind in types.values() for each in context}
    return frozenset(features | {words(each)[0] for each in episode.accident})


def by_variety(unique: dict[frozenset[str], Episode], rng: random.Random) -> Iterator[Episode]:
    """Yield next the episode that adds the most features for its DDL; own rows count double."""
    seen, items = Counter[str](), list(unique.items())

    def weight(episode: Episode) -> float:
        ddl = sum(not (DML.match(each) or SETTINGS.match(each)) for each in episode.steps)
        return (1 + any(map(DML.match, episode.steps))) * rng.uniform(0.7, 1.3) / (4 + ddl)

    weights = [weight(episode) for _, episode in items]
    heap = [(-float("inf"), number) for number in range(len(items))]
    while heap:
        _, number = heapq.heappop(heap)
        features, episode = items[number]
        score = -weights[number] * sum(0.25 ** seen[each] for each in sorted(features))
        if heap and score > heap[0][0]:
            heapq.heappush(heap, (score, number))
        else:
            seen.update(features)
            yield episode


def read_episodes(path: Path) -> Iterator[Episode]:
    """Yield the distinct episodes of a checkout by variety, or those of a .sql file in order."""
    if path.suffix == ".sql":
        for block in re.split(r"(?m)^-- episode ", path.read_text())[1:]:
            name, _, script = block.partition("\n")
            parts = script.split("-- accident\n")
            yield Episode(name, *([text for _, text in split(part)] for part in parts))
        return
    found = [
        episode
        for origin, script in scripts(path)
        for history in histories(script)
        if (episode := episode_of(origin, history))
    ]
    rng = random.Random(1)
    rng.shuffle(found)
    yield from by_variety({signature(each): each for each in found}, rng)
