#!/bin/sh
# Write the checksums of a release's files in dist/, and try each file outside the checkout.
# `make dist` runs this script with the version as its argument.
set -eu

root=$PWD
version=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cd dist
set -- "bkctl-$version"-* "bkctl-$version.tar.gz"
sha256sum "$@" >SHA256SUMS
cp "$@" SHA256SUMS "$work"
cd "$work"
sha256sum --check SHA256SUMS
"$root/.venv/bin/python" "$root/examples/make_shop.py" store >/dev/null

# Back up the sample store with the program $1, restore it, and find the program's manual.
try() {
    rm -rf backups restored
    "$1" --version | grep "^bkctl $version"
    "$1" backup --db store --storage backups --warnings-only
    "$1" verify --storage backups --level deep --warnings-only
    "$1" restore latest --storage backups --to restored --warnings-only
    manual=$("$1" --help | sed -n '$s/^ *//p')
    test -f "$manual/tutorial.md"
    test -f "$manual/../examples/policies/s3-job.json"
    test "$manual" != "$root/docs"
}

for package in "bkctl-$version"-*.whl "bkctl-$version.tar.gz"; do
    rm -rf venv
    "$root/.venv/bin/python" -m venv venv
    venv/bin/pip install --quiet --no-compile --constraint "$root/requirements.lock" "./$package"
    try venv/bin/bkctl
done
if [ -f "bkctl-$version-$(uname -m)" ]; then
    export BKCTL_UNPACK_DIR="$work/unpacked"
    try "./bkctl-$version-$(uname -m)"
fi
