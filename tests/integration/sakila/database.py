"""Loads Sakila into TiDB, and reads its rows by their identity."""

import re

from tests.support.soak import IS_SOAK

RENUMBERED = 1_000_000
"""What an accident adds to a key. The remainder tells the test which row it is."""


def load(sql, checkout):
    """Create the tables of the MySQL schema, and fill them from the tab-separated data."""
    schema = (checkout / "mysql-sakila-db/mysql-sakila-schema.sql").read_text()
    data = (checkout / "postgres-sakila-db/postgres-sakila-insert-data-using-copy.sql").read_text()
    for statement in ("CREATE DATABASE sakila", "USE sakila", "SET foreign_key_checks = 0"):
        sql.run(statement)
    for statement in re.findall(r"^CREATE TABLE (?!film_text).*?;", schema, re.M | re.S):
        sql.run(statement)
    blocks = re.findall(r"^COPY public\.(\w+) \((.*?)\) FROM stdin;\n(.*?)^\\\.", data, re.M | re.S)
    for table, header, lines in blocks:
        given = header.split(", ")
        names = [name for name in _columns(sql, table) if name in given]
        records = (dict(zip(given, line.split("\t"), strict=True)) for line in lines.splitlines())
        rows = [tuple(_value(each[name]) for name in names) for each in records if _is_kept(each)]
        for start in range(0, len(rows), 1000):
            sql.insert(f"{table} ({', '.join(names)})", rows[start : start + 1000])
    sql.run("SET foreign_key_checks = 1")


def read(sql, table, where="TRUE"):
    """Return the values of some rows by column name, under their identities."""
    columns = _columns(sql, table)
    rows = sql.run(f"SELECT * FROM {table} WHERE {where}")
    size = sum(columns.values())
    found = {identity(table, row[:size]): dict(zip(columns, row, strict=True)) for row in rows}
    assert len(found) == len(rows), f"a row of {table} exists twice"
    return found


def identity(table, key):
    return table, *(int(each) % RENUMBERED for each in key)


def _is_kept(record):
    """Return whether to load a row. Only a soak needs the rentals that no accident touches."""
    id = _value(record.get("rental_id", "0"))
    return IS_SOAK or int(id or 0) <= 500 or int(record["customer_id"]) <= 12


def _columns(sql, table):
    return {each[0].decode(): each[3] == b"PRI" for each in sql.run(f"SHOW COLUMNS FROM {table}")}


def _value(text):
    if text.startswith("{"):
        return re.sub('[{}"]', "", text)
    return {"\\N": None, "t": 1}.get(text, text)
