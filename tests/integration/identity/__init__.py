"""Random histories on a real TiDB, judged by a model that tracks each row's identity.

The model knows only what `bkctl undo` promises, and uses it through its command line.
"""
