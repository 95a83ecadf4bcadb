#!/bin/sh
# Builds the Debian package for `cargo xtask package`. Usage: build.sh BINARY VERSION OUTPUT, with absolute paths.
set -eu
umask 022
cd "$(dirname "$0")"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

install -D "$1" "$root/usr/bin/quorate"
strip --strip-debug "$root/usr/bin/quorate"
install -D -m 644 ../../LICENSE "$root/usr/share/doc/quorate/copyright"
install -D -m 644 -t "$root/etc/quorate" node.toml
install -D -m 644 -t "$root/lib/systemd/system" quorate.service
install -D -m 644 -t "$root/DEBIAN" control conffiles
install -t "$root/DEBIAN" postinst prerm

# dpkg-shlibdeps insists on a debian/control in its working directory.
install -D /dev/null "$root/debian/control"
libraries=$(cd "$root" && dpkg-shlibdeps -O "$root/usr/bin/quorate")
rm -r "$root/debian"
cat >>"$root/DEBIAN/control" <<END
Version: $2
Architecture: $(dpkg --print-architecture)
Depends: passwd, ${libraries#shlibs:Depends=}
END
mkdir -p "$(dirname "$3")"
dpkg-deb --root-owner-group -Zzstd -z9 --build "$root" "$3"
