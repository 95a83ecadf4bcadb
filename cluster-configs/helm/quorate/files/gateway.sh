#!/bin/sh
# Starts the gateway of a secured release. The arguments are further options of `quorate gateway`.
set -eu
# An upgrade can be taken back to the image of 0.5.0, whose gateway has no TLS.
if quorate server template | grep -w trusted_proxies >/dev/null; then
    set -- "$@" --set tls.certificate_file=/tls/tls.crt --set tls.key_file=/tls/tls.key \
        --set "tls.trusted_proxies=$TRUSTED_PROXIES"
fi
exec quorate gateway "$@"
