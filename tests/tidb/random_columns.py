"""Generates random column definitions, and values that fit them, from TiDB's DDL grammar."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

TEXTS = ("", "a", "it's", "b\\c", "é", "x ", "*/ 1 /*", "100%", '"q"', "a\nb", "中", "NULL", "a;b")
NAMES = ("c", "Col", "order", "a b", "x`y", "é", "a.b", "*/", "p%s", "it's", "中")

_CHARSETS = (
    "CHARACTER SET latin1",
    "CHARACTER SET ascii",
    "CHARACTER SET utf8",
    "CHARACTER SET gbk",
    "CHARACTER SET binary",
    "CHARACTER SET gbk COLLATE gbk_bin",
    "COLLATE utf8_general_ci",
    "COLLATE utf8mb4_general_ci",
    "COLLATE utf8mb4_unicode_ci",
    "COLLATE utf8mb4_0900_ai_ci",
    "COLLATE utf8mb4_0900_bin",
    "CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
    "BINARY",
)
_EXPRESSIONS = {
    "integer": ("(NEXT VALUE FOR numbers)", "NEXTVAL(numbers)", "0x41", "b'101'", "TRUE", "1.6"),
    "real": ("(RAND())", "(RAND(1))", "1e2", "'2.50'", "0x41"),
    "decimal": ("(RAND())", "1e0", "'0.5'", "-0"),
    "text": (
        "(UUID())",
        "(UUID_TO_BIN(UUID()))",
        "(REPLACE(UPPER(UUID()), '-', ''))",
        "(UPPER(SUBSTRING_INDEX(USER(), '@', 1)))",
        "(DATE_FORMAT(NOW(), '%Y-%m'))",
        "'CURRENT_TIMESTAMP'",
        "'CURRENT_DATE'",
        "0x6162",
        "0x00",
        "12",
    ),
    "time": (
        "(CURRENT_DATE)",
        "(CURDATE())",
        "CURRENT_TIMESTAMP",
        "(STR_TO_DATE('1980-01-01', '%Y-%m-%d'))",
        "(DATE_FORMAT(NOW(), '%Y-%m-%d'))",
        "20200102",
        "0",
    ),
    "duration": ("101112", "'1 2:3'", "0"),
    "year": ("0", "'0'", "69", "'70'"),
    "bit": ("0", "0x01", "'1'"),
    "enum": ("1", "2"),
    "set": ("1", "3"),
    "json": ("(JSON_OBJECT('a', 1.0))", "(JSON_ARRAY('*/'))", "(JSON_QUOTE('x'))", "NULL"),
    "blob": ("''", "(UUID())", "(JSON_QUOTE('x'))", "NULL"),
    "vector": ("(VEC_FROM_TEXT('[1,2,3]'))", "NULL"),
}


def quote(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def literal(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


@dataclass
class Column:
    """A column: its quoted name, the family of its type, and literals that fit the type."""

    name: str
    family: str
    type: str
    values: tuple[str, ...]
    options: str = ""
    is_written: bool = True

    def __str__(self) -> str:
        return f"{self.name} {self.type} {self.options}".strip()


def random_column(random: Random, number: int, family: str = "") -> Column:
    """Return a column with random options; `number` makes its name unique."""
    family = family or random.choice([*_EXPRESSIONS, "integer", "text", "text", "time"])
    name = quote(f"{random.choice(NAMES) if random.random() < 0.3 else 'c'}{number}")
    column = Column(name, family, *_random_type(random, family))
    options = [random.choice(("", "", "NOT NULL", "NULL"))]
    fraction = column.type[column.type.find("(") :] if "(" in column.type else ""
    if random.random() < 0.25:
        default = random.choice(_EXPRESSIONS[family])
        options.append(f"DEFAULT {default}{fraction if default == 'CURRENT_TIMESTAMP' else ''}")
    elif random.random() < 0.4 and family not in ("json", "blob", "vector"):
        options.append(f"DEFAULT {random.choice(column.values)}")
    if family == "time" and column.type != "DATE" and random.random() < 0.3:
        options.append(f"ON UPDATE CURRENT_TIMESTAMP{fraction}")
    if random.random() < 0.15:
        options.append(f"COMMENT {literal(random.choice(TEXTS))}")
    column.options = " ".join(filter(None, options))
    return column


def random_expression(random: Random, column: Column) -> str:
    """Return an expression of a column that an index or a generated column can have."""
    if column.family == "json":
        return f"JSON_LENGTH({column.name})"
    if column.family in ("text", "enum", "set"):
        return random.choice(
            (
                f"LOWER({column.name})",
                f"MD5({column.name})",
                f"{column.name} = {literal(random.choice(TEXTS))}",
            )
        )
    if column.family in ("integer", "year", "bit"):
        return random.choice((f"{column.name} % 7", f"{column.name} DIV 2", f"{column.name} & 3"))
    return f"{column.name} IS NULL"


def _random_type(random: Random, family: str) -> tuple[str, tuple[str, ...]]:
    choice = random.choice
    sign = choice(("", "", "", " UNSIGNED", " ZEROFILL"))
    charset = f" {choice(_CHARSETS)}" if random.random() < 0.4 else ""
    fraction = choice(("", "", "(0)", "(3)", "(6)"))
    texts = tuple(map(literal, TEXTS))
    if family == "integer":
        name = choice(("TINYINT", "SMALLINT", "MEDIUMINT", "INT", "BIGINT"))
        values = ("0", "1", "7", "42", "127", *(() if sign else ("-1", "-128")))
        return name + choice(("", "", "(1)", "(5)", "(0)")) + sign, values
    if family == "real":
        name = choice(("FLOAT", "DOUBLE", "FLOAT(7,2)", "DOUBLE(9,0)", "FLOAT(5,0)", "FLOAT(30)"))
        return name + sign, ("0", "1.5", "0.1", "123.456", "1e-7", "2.5")
    if family == "decimal":
        size = choice(("", "(5)", "(10,2)", "(65,30)", "(20,9)", "(4,4)"))
        return f"DECIMAL{size}{sign}", ("0", "0.5", "0.1234", "0.05", "0" if sign else "-0.25")
    if family == "text":
        name = choice(("CHAR(40)", "VARCHAR(40)", "VARCHAR(255)", "CHAR", "VARCHAR(0)"))
        if random.random() < 0.25:
            return choice(("BINARY(40)", "VARBINARY(40)")), (*texts, "0x00ff")
        return name + charset, texts
    if family == "time":
        values = ("'2020-01-02 03:04:05'", "'1999-12-31'", "'2030-06-07 08:09:10.123456'")
        name = choice(("DATE", f"DATETIME{fraction}", f"TIMESTAMP{fraction}"))
        return name, (*values, "'0000-00-00'")
    if family in ("enum", "set"):
        members = random.sample(texts, 3)
        listed = ", ".join([*members, *(["0x7A"] if random.random() < 0.1 else [])])
        return f"{family.upper()}({listed}){charset}", tuple(members)
    if family == "blob":
        size = choice(("TINY", "", "MEDIUM", "LONG"))
        return choice((f"{size}BLOB", f"{size}TEXT{charset}", "TEXT(100)")), texts
    return {
        "duration": (f"TIME{fraction}", ("'01:02:03'", "'-838:00:00'", "'00:00:00.5'")),
        "year": ("YEAR", ("1999", "2155", "1901")),
        "bit": (choice(("BIT", "BIT(8)", "BIT(13)", "BIT(64)")), ("b'0'", "b'1'", "b'11001000'")),
        "json": ("JSON", ("'[1, 2]'", "'[]'", "'[3]'")),
        "vector": (choice(("VECTOR", "VECTOR(3)")), ("'[1,2,3]'", "'[0.5,0,-1]'")),
    }[family]
