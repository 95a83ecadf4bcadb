#!/bin/sh
# Runs a throwaway PostgreSQL from Debian's packages, for the manual's examples. The server listens only on a socket
# in its own temporary directory.
#
#   eval "$(postgres.sh start)"     exports the variables that connect psql and psycopg to the server
#   postgres.sh stop
set -eu

programs=$(printf '%s\n' /usr/lib/postgresql/*/bin/pg_ctl | sort --version-sort | tail -1 | xargs dirname)

# PostgreSQL refuses to run as root. In the namespace of `own-network.sh`, an ordinary user appears as root, and can't
# become another user. A further namespace gives that user an ordinary id again.
unprivileged() {
    if [ "$(id -u)" -ne 0 ]; then
        "$@"
    elif chown postgres "$PGHOST" 2>/dev/null; then
        setpriv --reuid postgres --regid postgres --clear-groups "$@"
    else
        unshare --map-user 1 --map-group 1 "$@"
    fi
}

cd /
case "$*" in
start)
    PGHOST=$(mktemp --directory)
    settings="-c listen_addresses= -c unix_socket_directories=$PGHOST -c port=5432 -c fsync=off"
    unprivileged "$programs/initdb" --pgdata "$PGHOST/data" --username postgres --auth trust --no-sync \
        --no-locale --encoding UTF8 >&2
    unprivileged "$programs/pg_ctl" start --pgdata "$PGHOST/data" --log "$PGHOST/log" --options "$settings" >&2
    echo "export PGHOST='$PGHOST' PGPORT=5432 PGUSER=postgres PGDATABASE=postgres"
    ;;
stop)
    unprivileged "$programs/pg_ctl" stop --pgdata "$PGHOST/data" --mode immediate
    ;;
*)
    echo "usage: $0 start | stop" >&2
    exit 2
    ;;
esac
