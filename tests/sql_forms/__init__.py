"""Checks that a real TiDB has accepted each form of SQL statement that the tests see."""
