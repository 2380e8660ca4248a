"""Fail each distinct call of a command in turn, and judge the result; see `__main__.py`."""
