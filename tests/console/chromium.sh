#!/bin/sh
# Starts Chromium so that it does not notice when this machine's network interfaces change.
#
# Chromium aborts requests with ERR_NETWORK_CHANGED whenever an address is added or removed, even requests to loopback,
# and tests that start nodes or pods do that all the time. Only the browser process watches the addresses, and only the
# network service, a utility process, opens connections. So the browser process gets an empty network namespace, and
# utility processes return to the caller's. network-change.mjs tests this.

# Each window would also load the hidden popups of its address bar, which takes over two seconds of CPU time. Chromium
# reads only the last list of disabled features, so this extends Playwright's list.
popups=WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,PreloadTopChromeWebUI
for argument; do
    shift
    case "$argument" in --disable-features=*) argument="$argument,$popups" ;; esac
    set -- "$@" "$argument"
done

chromium="${CHROMIUM:-/usr/bin/chromium}"
# A user who cannot create a network namespace cannot start nodes or pods either.
unshare --net true 2>/dev/null || exec "$chromium" "$@"
exec unshare --net "$chromium" --utility-cmd-prefix="nsenter --net=/proc/$PPID/ns/net" "$@"
