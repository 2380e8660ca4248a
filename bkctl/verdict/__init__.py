"""Hold what bkctl knows about data as typed notices, and decide what a command may do with it.

`kinds` gives each kind of fact its level and its sentence, `notice` is one fact about some keys,
and `decision` refuses or admits a read, and derives the exit code.
"""
