#!/bin/sh
# A tour of bkctl: a nightly backup, a rescue and an undo. All files are created under ./demo.
# Run it with `make demo`, or from the project's root directory with bkctl on the PATH.
set -eu

part() {
    printf '\n======== %s ========\n' "$*"
}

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
# The sample programs need the libraries of the Python in which bkctl is installed.
PATH=$(dirname "$(realpath "$(command -v bkctl)")"):$PATH
rm -rf demo
mkdir demo

part "1. The nightly backup"

step "Create a sample store and its Region map. A real cluster has TiKV's data directory, and pd-ctl region."
run python examples/make_shop.py demo/store

step "Show the key ranges that a backup reads, one for each Region."
run bkctl ranges --db demo/store --region-map demo/store.regions.json

step "Take a full backup of the data as it was at 01:00."
run bkctl backup --db demo/store --region-map demo/store.regions.json --storage demo/backups \
    --end-ts 2026-01-01T01:00:00Z

step "Take an incremental backup, which contains only the changes from 01:00 to 02:00."
run bkctl backup --db demo/store --region-map demo/store.regions.json --storage demo/backups \
    --start-ts 2026-01-01T01:00:00Z --end-ts 2026-01-01T02:00:00Z

step "List the backups and verify their data."
run bkctl list --storage demo/backups
run bkctl verify --storage demo/backups --all --level deep

step "Read order 625 from the backups, before and after it was shipped."
run bkctl get shop.orders_r625 --storage demo/backups --at 2026-01-01T01:00:00Z
run bkctl get shop.orders_r625 --storage demo/backups

part "2. The cluster is dead"

step "Copy the three stores of a real TiDB cluster that was killed, and damage each of them."
run python examples/real_cluster.py unpack demo/real
run python examples/real_cluster.py damage demo/real

step "Ask the doctor. It names the damage, and ends with the command that saves the most."
code=0
run bkctl doctor --db demo/real/stores --storage demo/rescued >demo/doctor.txt 2>&1 || code=$?
cat demo/doctor.txt
[ "$code" = 5 ] # The doctor has found damage.

step "Run that command."
eval "run $(grep '^  bkctl backup ' demo/doctor.txt)"

step "Export the tables, which needs no cluster, and compare them with the rows that TiDB had."
run bkctl export --storage demo/rescued --filter 'shop.*' --format csv --to demo/real/rows
run python examples/real_cluster.py compare demo/real

part "3. Someone ran UPDATE without WHERE"

step "Before the cluster died, all prices were set to 0."
run cat demo/real/rows/shop.products.*.csv

step "Find the transaction in br's log backup. With a running cluster, you use --pd instead."
since=$(sed -n 's/.*"full": \([0-9]*\).*/\1/p' examples/real/shop/truth.json)
run bkctl changes --storage demo/real/br/full --log demo/real/br/log --start-ts "$since" \
    --filter shop.products >demo/changes.txt
cat demo/changes.txt

step "Print the SQL that reverts it. The later change of a product's name is kept."
txn=$(grep 'updated (price)' demo/changes.txt | grep -Eo '[0-9]{18,}')
run bkctl undo --storage demo/real/br/full --log demo/real/br/log --txn "$txn"

cat <<'NEXT'

# What to try next (run `. .venv/bin/activate` first):

  Read the first rows of the table from the backups:
    bkctl scan --storage demo/backups --start-key shop.orders_r --limit 3
  Export the table as CSV:
    bkctl export --storage demo/backups --filter shop.orders --format csv --to demo/export
  Export the table as SQL as it was at 01:00, with the five deleted orders:
    bkctl export --storage demo/backups --at 2026-01-01T01:00:00Z --format sql --to demo/sql
  Restore the newest backup into a RocksDB directory:
    bkctl restore latest --storage demo/backups --to demo/restored

  To back up a real cluster, read docs/tutorial.md.
NEXT
