"""Options that select data: keys, tables, accounts and times."""
