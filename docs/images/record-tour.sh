#!/usr/bin/env bash
# Records the README's tour from a real fleet, and writes it to `tour.svg` next to this script.
#
# Start a new fleet as root with `cargo xtask up`. Then run this script as root in the same directory, with
# `roadstead`, `kubectl`, `asciinema` (version 2, as in Debian 12) and `npx` on the PATH. The tour creates the
# clusters `shop` and `staging`, and leaves them running.
#
# The session also appears in the terminal. If its commands have changed, copy them into the README.
set -euo pipefail

# Longer waits are cut to this length, so the recording does not show how fast Roadstead is.
MAX_IDLE_SECONDS=2

# Shows a command as if it were typed, and runs it. Typing whole words keeps the number of frames small.
run() {
    printf '\e[32m$\e[0m'
    sleep 0.8
    read -ra words <<<"$1"
    for word in "${words[@]}"; do
        printf ' %s' "$word"
        sleep 0.12
    done
    printf '\n'
    eval "$1"
}

step() {
    printf '\e[36m# %s\e[0m\n' "$1"
}

tour() {
    step 'Create a cluster, a node and an application.'
    run 'export KUBECONFIG=.roadstead/shop.kubeconfig'
    run 'roadstead cluster create shop --nodes 1 --connect'
    run 'kubectl create deployment web --image=roadstead.local/demo:1 --replicas=3'

    step 'Break it.'
    run 'kubectl delete deployment web'

    step 'Undo the mistake.'
    run 'roadstead history undelete deployment web --cluster shop -n default'
    run 'kubectl wait deployment/web --for=condition=Available'
    run 'kubectl get deployments'

    step 'Give the application a private link.'
    run 'kubectl expose deployment web --port=8080'
    run 'roadstead link create web --cluster shop --service default/web:8080'

    step 'Fork the cluster, with its link.'
    run 'roadstead cluster fork shop --name staging'

    # Hold the last frame before the animation repeats.
    for _ in 1 2 3; do
        sleep "$MAX_IDLE_SECONDS"
        printf '\e[0m'
    done
}

# asciinema runs this script again, in the terminal that it records.
if [ "${1:-}" = --play ]; then
    tour
    touch "$2"
    exit
fi

script=$(realpath "$0")
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT

asciinema rec --quiet --cols 96 --rows 30 --idle-time-limit "$MAX_IDLE_SECONDS" \
    --command "bash '$script' --play '$scratch/finished'" "$scratch/tour.cast"

# asciinema does not pass on the exit code of its command.
if [ ! -e "$scratch/finished" ]; then
    echo 'a command of the tour failed, so tour.svg is unchanged' >&2
    exit 1
fi
npx --yes svg-term-cli@2.1.1 --in "$scratch/tour.cast" --out "$(dirname "$script")/tour.svg" --window --no-cursor
