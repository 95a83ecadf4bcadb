#!/bin/sh
# Builds the Debian package for `cargo xtask package`. Usage: build.sh BINARY VERSION OUTPUT, with absolute paths.
set -eu
umask 022
cd "$(dirname "$0")"

# A newer GCC can bring its own libraries, which belong to no package. The program must run with Debian's libraries.
# Symbolic links are left out, because ldconfig points them at the newest library in their directory.
packaged=$(dpkg --listfiles libstdc++6 libgcc-s1 | grep -E '\.so[.0-9]*$' | xargs -I{} find {} -type f -printf '%p:')
if ! LD_PRELOAD=$packaged "$1" --version >/dev/null; then
    echo "$1 doesn't run with the libraries of Debian's packages libstdc++6 and libgcc-s1." >&2
    echo "Run \`cargo xtask package\` without options. That command builds a program which does." >&2
    exit 1
fi

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

install -D "$1" "$root/usr/bin/quorate"
strip --strip-debug "$root/usr/bin/quorate"
install -D -m 644 ../../LICENSE "$root/usr/share/doc/quorate/copyright"
../notices/generate.py "$root/usr/share/doc/quorate/THIRD-PARTY-NOTICES.txt"
gzip -9n <../../CHANGELOG.md >"$root/usr/share/doc/quorate/NEWS.gz"
gzip -9n >"$root/usr/share/doc/quorate/changelog.gz" <<END
quorate ($2) unstable; urgency=medium

  * NEWS.gz lists the changes and the upgrade steps.

 -- $(sed -n 's/^Maintainer: //p' control)  $(date --utc --rfc-email --reference=../../CHANGELOG.md)
END
install -D -m 644 -t "$root/etc/quorate" node.toml
install -D -m 644 -t "$root/usr/lib/systemd/system" quorate.service
install -D -m 644 -t "$root/DEBIAN" control conffiles
install -t "$root/DEBIAN" postinst prerm

# dpkg-shlibdeps insists on a debian/control in its working directory.
install -D /dev/null "$root/debian/control"
# dpkg-shlibdeps must search Debian's directory first, because it fails for a library that belongs to no package.
system=/usr/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)
libraries=$(cd "$root" && dpkg-shlibdeps -l"$system" -O "$root/usr/bin/quorate")
rm -r "$root/debian"
# glibc 2.34 took over the symbols of libpthread, so dpkg-shlibdeps asks for it even for a release's binary
# (docs/design/builds.md).
newest=$(readelf --version-info "$root/usr/bin/quorate" | grep -oE 'GLIBC_2\.[0-9]+' | sort -V | tail -n 1)
if [ "${newest#GLIBC_2.}" -le 28 ]; then
    libraries=$(echo "$libraries" | sed 's/libc6 ([^)]*)/libc6 (>= 2.28)/')
fi
cat >>"$root/DEBIAN/control" <<END
Version: $2
Architecture: $(dpkg --print-architecture)
Depends: passwd, ${libraries#shlibs:Depends=}
END
mkdir -p "$(dirname "$3")"
# The dpkg of Debian 11 can't unpack zstd.
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$3"
