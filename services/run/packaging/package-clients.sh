#!/bin/sh
# Puts clients into the directory of a release, under the names that `fleet-release` expects.
#
#   package-clients.sh RELEASES VERSION OS_ARCH PROVIDER [CLI]
#
# It writes RELEASES/VERSION. PROVIDER and CLI are the executables, and OS_ARCH is their platform, such as linux_amd64.
set -eu

version=$2
platform=$3
mkdir -p "$1/$version"
release=$(cd "$1/$version" && pwd)
module=$(dirname "$0")/../../../terraform/modules/cluster

staging=$(mktemp -d)
trap 'rm -r "$staging"' EXIT

# Terraform finds the executable by this name. `zip` would add to an existing archive, so it writes a new one.
provider=$staging/terraform-provider-roadstead_v$version
install -m 755 "$4" "$provider"
zip --quiet --junk-paths -X "$staging/provider.zip" "$provider"
install -m 644 "$staging/provider.zip" "$release/terraform-provider-roadstead_${version}_$platform.zip"

# Without the variable, the `tar` of macOS would add a file with the extended attributes of each one.
(cd "$module" && COPYFILE_DISABLE=1 tar -czf "$release/terraform-roadstead-cluster_$version.tar.gz" -- README.md *.tf)

if [ $# -gt 4 ]; then
    # `roadstead up` leaves a link to its own binary under this name.
    cli=$release/roadstead_${version}_$platform
    rm -f "$cli"
    install -m 755 "$5" "$cli"
fi
