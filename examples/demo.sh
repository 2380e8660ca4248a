#!/bin/sh
# A tour of bkctl on a sample store with one TiDB table. All files are created under ./demo.
# Run it with `make demo`, or from the project's root directory with bkctl on the PATH.
set -eu

step() {
    printf '\n# %s\n' "$*"
}

run() {
    printf '$ %s\n' "$*"
    "$@"
}

if ! command -v bkctl >/dev/null; then
    echo "demo.sh: bkctl is not on the PATH. Run \`make demo\`, which installs it" >&2
    exit 2
fi
rm -rf demo
mkdir demo

step "Create a sample store. With a real cluster, you use TiKV's data directory instead."
run python examples/make_shop.py demo/store

step "Take a full backup of the data as it was at 01:00."
run bkctl backup --db demo/store --storage demo/backups --end-ts 2026-01-01T01:00:00Z

step "Take an incremental backup, which contains only the changes up to 02:00."
run bkctl backup --db demo/store --storage demo/backups --end-ts 2026-01-01T02:00:00Z --incremental

step "List the backups and verify their data."
run bkctl list --storage demo/backups
run bkctl verify --storage demo/backups --all --level deep

step "Read order 625 from the backups, before and after it was shipped."
run bkctl get shop.orders_r625 --storage demo/backups --at 2026-01-01T01:00:00Z
run bkctl get shop.orders_r625 --storage demo/backups

step "Export the table as CSV. This needs no cluster."
run bkctl export --storage demo/backups --filter shop.orders --format csv --to demo/export
run head -n 4 demo/export/shop.orders.*.csv

cat <<'NEXT'

# What to try next (run `. .venv/bin/activate` first):

  Read the first rows of the table from the backups:
    bkctl scan --storage demo/backups --start-key shop.orders_r --limit 3
  Export the table as SQL as it was at 01:00, with the five deleted orders:
    bkctl export --storage demo/backups --at 2026-01-01T01:00:00Z --format sql --to demo/sql
  Restore the newest backup into a RocksDB directory:
    bkctl restore latest --storage demo/backups --to demo/restored

  To back up a real cluster, read docs/concepts.md and docs/operations.md.
NEXT
