#!/bin/sh
# Stands in for systemd on a test machine, for the commands of kubeadm and of the cluster templates. It runs a unit's
# ExecStart line with the shell, and restarts it when it exits.
verb=$1
for unit; do :; done
file=/etc/systemd/system/${unit%.service}.service

case $verb in
    daemon-reload | stop) ;;
    is-active) echo inactive && exit 3 ;;
    status | is-enabled) [ -e "$file" ] || { echo "Loaded: not-found" && exit 4; } ;;
    start | restart | enable)
        command=$(sed -n 's/^ExecStart=//p' "$file") || exit 5
        while true; do
            sh -c "$command"
            sleep 5
        done </dev/null >>/proc/1/fd/1 2>&1 &
        ;;
    *) echo "unsupported command: $*" >&2 && exit 1 ;;
esac
