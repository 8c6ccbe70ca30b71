#!/usr/bin/env bash
# Usage, from the top of the repository: dist.sh BINARIES OUT
# Packs the `walrus` and `walrus-cli` in BINARIES into a tarball and a Debian package, and writes their checksums.
set -euo pipefail
umask 022
binaries=${1:?usage: dist.sh BINARIES OUT} out=${2:?usage: dist.sh BINARIES OUT}
here=deploy
[ "$(uname)" = Linux ] || { echo "The packages can only be built on Linux. Elsewhere, run: make build" >&2; exit 1; }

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
cp -r --no-preserve=mode README.md CHANGELOG.md SECURITY.md docs "$tree/share/doc/walrus"
install -D -m 644 -t "$tree/lib/systemd/system" $here/walrus.service
install -D -m 644 -t "$tree/share/doc/walrus/examples" $here/walrus.toml
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    -czf "$work/out/$name.tar.gz" "$name"

build_deb() {
    local root=$work/root doc=$work/root/usr/share/doc/walrus libraries
    mkdir -p "$root/DEBIAN" "$work/debian"
    mv "$tree" "$root/usr"
    mv "$root/usr/share/zsh/"{site-functions,vendor-completions}
    install -D -m 644 -t "$root/etc/walrus" $here/walrus.toml
    rm -r "$doc/LICENSE" "$doc/examples"
    install -m 644 $here/debian/copyright "$doc"
    printf 'walrus (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "${version/-/\~}" \
        "$(sed -n 's/^Maintainer: //p' $here/debian/control)" "$(date -uRd "@$SOURCE_DATE_EPOCH")" |
        gzip -9n > "$doc/changelog.gz"

    # dpkg-shlibdeps insists on a debian/control in its working directory.
    touch "$work/debian/control"
    libraries=$(cd "$work" && dpkg-shlibdeps -O root/usr/bin/*)
    sed -e "s/@VERSION@/${version/-/\~}/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f 1)/" -e "s/@LIBRARIES@/${libraries#*=}/" \
        $here/debian/control > "$root/DEBIAN/control"
    install $here/debian/{postinst,prerm,postrm} "$root/DEBIAN"
    echo /etc/walrus/walrus.toml > "$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    dpkg-deb --root-owner-group -Zgzip --build "$root" "$work/out" > /dev/null
}
if command -v dpkg-shlibdeps > /dev/null; then
    build_deb
else
    echo "SKIPPED: the Debian package needs dpkg-dev" >&2
fi

(cd "$work/out" && sha256sum walrus*) | tee "$work/SHA256SUMS"
rm -f "$out"/walrus-*.tar.gz "$out"/walrus_*.deb
mv "$work"/out/* "$work/SHA256SUMS" "$out"
