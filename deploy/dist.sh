#!/usr/bin/env bash
# Usage, from the top of the repository: dist.sh BINARIES OUT | --check
# Packs the static `walrus` and `walrus-cli` in BINARIES into a tarball, a Debian package and a wheel, and writes their
# checksums. `--check` only looks for the prerequisites, so that a missing one is reported before the long build.
set -euo pipefail
umask 022
fail() { echo "$1" >&2; exit 1; }

glibc=$(getconf GNU_LIBC_VERSION 2> /dev/null || echo 'glibc 0')
# Before 2.34, a static glibc loads the host's libraries to resolve names.
printf '%s\n' 'glibc 2.34' "$glibc" | sort -CV ||
    fail "The packages can only be built on Linux with glibc 2.34 or newer. Elsewhere, run: make build"
for tool in cc python3 readelf strip; do command -v $tool > /dev/null || fail "The packages need $tool. Install it."; done
[ -f "$(cc -print-file-name=libc.a)" ] || fail "The packages need libc.a. Install libc6-dev or glibc-static."
[ "${1:-}" != --check ] || exit 0

binaries=${1:?usage: dist.sh BINARIES OUT} out=${2:?usage: dist.sh BINARIES OUT}
here=deploy
[[ $(readelf --dynamic "$binaries"/walrus{,-cli}) != *NEEDED* ]] ||
    fail "The binaries in $binaries are not static. Run: make dist"

version=$("$binaries/walrus" --version | cut -d ' ' -f 2)
# With a fixed time, the same binaries give the same checksums.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || date +%s)}
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out" "$work/out"

name=walrus-$version-linux-$(uname -m)
tree=$work/$name
$here/stage.sh "$binaries" "$tree"
python3 deploy/python/build_wheel.py "$tree" "$version" "$work/out"
cp -r --no-preserve=mode README.md CHANGELOG.md SECURITY.md docs "$tree/share/doc/walrus"
install -D -m 644 -t "$tree/lib/systemd/system" $here/walrus.service
install -D -m 644 -t "$tree/share/doc/walrus/examples" $here/walrus.toml
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    -czf "$work/out/$name.tar.gz" "$name"

build_deb() {
    local root=$work/root doc=$work/root/usr/share/doc/walrus
    mkdir -p "$root/DEBIAN"
    mv "$tree" "$root/usr"
    mv "$root/usr/share/zsh/"{site-functions,vendor-completions}
    install -D -m 644 -t "$root/etc/walrus" $here/walrus.toml
    rm -r "$doc/LICENSE" "$doc/examples"
    install -m 644 $here/debian/copyright "$doc"
    printf 'walrus (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "${version/-/\~}" \
        "$(sed -n 's/^Maintainer: //p' $here/debian/control)" "$(date -uRd "@$SOURCE_DATE_EPOCH")" |
        gzip -9n > "$doc/changelog.gz"

    sed -e "s/@VERSION@/${version/-/\~}/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f 1)/" \
        $here/debian/control > "$root/DEBIAN/control"
    install $here/debian/{postinst,prerm,postrm} "$root/DEBIAN"
    echo /etc/walrus/walrus.toml > "$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    dpkg-deb --root-owner-group -Zgzip --build "$root" "$work/out" > /dev/null
}
if command -v dpkg-deb > /dev/null; then
    build_deb
else
    echo "SKIPPED: the Debian package needs dpkg-deb" >&2
fi

(cd "$work/out" && sha256sum walrus*) | tee "$work/SHA256SUMS"
rm -f "$out"/walrus-*.tar.gz "$out"/walrus_*.{deb,whl}
mv "$work"/out/* "$work/SHA256SUMS" "$out"
