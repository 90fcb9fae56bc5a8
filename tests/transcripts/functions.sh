# shellcheck shell=bash
# Shell functions available to transcript commands.

# `await TEXT COMMAND…`: repeats the command until its output contains TEXT. Prints nothing.
await() {
    until grep -q -- "$1" <<<"$("${@:2}" 2>&1)"; do sleep 0.2; done
}

# `await_lines COUNT COMMAND…`: repeats the command until it prints COUNT lines. A rollout is complete while its old pods
# are still terminating, and kubectl can choose one of those.
await_lines() {
    until [ "$("${@:2}" 2>/dev/null | wc -l)" = "$1" ]; do sleep 0.2; done
}

# `await_deployment ARGUMENT…`: waits until a Deployment's status shows exactly the replicas of its spec. Helm's `--wait`
# and `kubectl rollout status` can return before that.
await_deployment() {
    await ' \([0-9]\)/\1  *\1  *\1 ' kubectl get deployment "$@"
}

# `serving COMMAND…`: starts a server that picks its own port and sets $at to its address. The server is killed when the
# shell exits.
# shellcheck disable=SC2034,SC2064 # The caller reads $at, and the trap needs the present value of $!.
serving() {
    local line
    exec {said}< <(exec "$@" 2>&1)
    trap "kill $!" EXIT
    read -r -u "$said" line
    at=$(grep -oE '127\.0\.0\.1:[0-9]+' <<<"$line")
}
