#!/bin/sh
# Saves the source as a context, and mirrors it. The arguments are further options of `quorate mirror run`.
set -eu
# The QUORATE_… variables describe the target, whose key must never go to the source.
env -u QUORATE_SERVER -u QUORATE_KEY_FILE -u QUORATE_CA_FILE quorate context set source "$SOURCE" \
    ${SOURCE_SECRET:+--ca-file="$SOURCE_SECRET/ca.pem" --key-file="$SOURCE_SECRET/mirror.key"} \
    ${SOURCE_SERVER_NAME:+--server-name="$SOURCE_SERVER_NAME"}
exec quorate mirror run --from source "$@"
