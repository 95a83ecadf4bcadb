#!/bin/sh
# Exit code 3 means that the run lacks some partitions. Pruning keeps their files, and the job still fails.
code=0
set -- "$LOCATION" ${MASTER_KEY_FILE:+--master-key-file="$MASTER_KEY_FILE"}
quorate backup create "$@" --alert-after "$ALERT_AFTER" ${ACCEPT_EXPOSURE:+--accept-exposure} || code=$?
[ "$code" = 0 ] || [ "$code" = 3 ] || exit "$code"
quorate backup prune "$@" --keep "$KEEP"
exit "$code"
