#!/bin/sh
# First process of the diagnostic image. SIGHUP starts an agent with its diagnostic server; SIGTERM takes that out of its cluster.
trap 'networkdb up' HUP
trap 'networkdb leave; exit 0' TERM INT
sleep 2147483647 &
# A signal ends the wait.
while kill -0 $!; do
    wait $!
done
