# Shell functions available to transcript commands.

# `await TEXT COMMAND…`: repeats the command until its output contains TEXT. Prints nothing.
await() {
  until grep -q -- "$1" <<<"$("${@:2}" 2>&1)"; do sleep 0.2; done
}

# `serving COMMAND…`: starts a server that picks its own port and sets $at to its address. The server is killed when the
# shell exits.
serving() {
  local line
  exec {said}< <(exec "$@" 2>&1)
  trap "kill $!" EXIT
  read -r -u "$said" line
  at=$(grep -oE '127\.0\.0\.1:[0-9]+' <<<"$line")
}
