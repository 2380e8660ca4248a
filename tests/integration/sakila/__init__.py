"""Ordinary accidents in the Sakila sample database, while an application uses it.

Sakila is copyright 2006 MySQL AB, under the BSD license. The tests read it from a checkout of
https://github.com/jOOQ/sakila.
"""
