#!/bin/sh
# Builds the image as its Dockerfile says, and keeps it as `bkctl` for test_image.py.
# No registry is asked, so the base is a stand-in under the same tag: the tag's Debian release with
# Debian's own Python (3.13 in trixie), not the tag's. It needs root, buildah and mmdebstrap.
set -eu
cd "$(dirname "$0")/../.."
export STORAGE_DRIVER=vfs BUILDAH_ISOLATION=chroot
dockerfile=examples/image/Dockerfile
tag=$(sed -n '0,/^FROM /s/^FROM \([^ ]*\).*/\1/p' "$dockerfile")
# Whoever this machine trusts with its packages is trusted there, too.
bundle=/etc/ssl/certs/ca-certificates.crt

base=$(mktemp -d)
trap 'rm -r "$base"' EXIT
mmdebstrap --quiet --variant=apt --include=python3-venv,ca-certificates \
  --customize-hook='ln -s python3 "$1/usr/bin/python"' --customize-hook="upload $bundle $bundle" \
  "${tag##*-}" "$base/base.tar"
container=$(buildah from scratch)
buildah add --quiet "$container" "$base/base.tar" / >/dev/null
# The test imports a small part of the libraries, so compiling all of them would take longer.
buildah config --env "PIP_CERT=$bundle" --env PIP_COMPILE=false "$container"
buildah commit --quiet --rm "$container" "docker.io/library/$tag" >/dev/null
buildah build --quiet --pull=never --network host --file "$dockerfile" --tag bkctl .
