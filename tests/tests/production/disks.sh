#!/bin/bash
# Creates, freezes and thaws the machines' disks. Its argument is an empty directory. See disks.rs.
#
# It reads lines "ACTION MACHINE" from the pipe `requests`, and writes a line to the pipe `responses` for each.
set -u
trap '' HUP INT TERM PIPE
cd "$1" || exit

# All disks are thawed after this time without a request. No case holds a fault for so long.
max_frozen_seconds=120

# The loop device of each machine, and the machines whose disks are frozen.
declare -A devices frozen

create() {
    # Placement needs 1 GiB of free space. The file is sparse.
    truncate --size 4G "disks/$1.img" && mkfs.ext4 -q -O ^has_journal "disks/$1.img" && mkdir "disks/$1" &&
        mount -o loop,noinit_itable "disks/$1.img" "disks/$1" && rmdir "disks/$1/lost+found" &&
        findmnt --noheadings --output SOURCE --mountpoint "disks/$1"
}

# fsfreeze stops the whole file system that holds a path, so the path must be a mount of the machine's own image.
is_own_mount() {
    local device=${devices[$1]-}
    [[ $device == /dev/loop* ]] &&
        [ "$(findmnt --noheadings --output SOURCE --mountpoint "disks/$1")" = "$device" ] &&
        [ "$(stat --format %d "disks/$1")" = "$(stat --format %r "$device")" ] &&
        [ "$(losetup --noheadings --output BACK-FILE "$device")" = "$(pwd -P)/disks/$1.img" ]
}

thaw() {
    for name in "$@"; do
        [ -v "frozen[$name]" ] && fsfreeze --unfreeze "disks/$name" && unset "frozen[$name]"
    done
}

handle() {
    case $1 in
        create) devices[$2]=$(create "$2") && echo "${devices[$2]}" ;;
        freeze) is_own_mount "$2" && fsfreeze --freeze "disks/$2" && frozen[$2]=1 ;;
        thaw) thaw "$2" ;;
        *) false ;;
    esac
}

serve() {
    while true; do
        if read -r -t $max_frozen_seconds action machine; then
            handle "$action" "$machine" >output 2>&1 && result=ok || result=failed
            echo "$result $(tr '\n' ' ' <output)" >&4
        else
            # A status above 128 is a timeout. Any other means that the test has exited.
            status=$?
            thaw "${!frozen[@]}"
            ((status > 128)) || return
        fi
    done
}

mkdir disks && mount -t tmpfs tmpfs disks && mkfifo requests responses || exit

# Opened for both directions, a pipe does not wait for a test that may never start. After the test's first line, only
# the test keeps it open for writing.
exec 3<>requests 4<>responses
echo ready
exec >/dev/null 2>&1
if read -r -t 60 -u 3; then
    exec <requests 3<&-
    echo ok >&4
    serve
fi

# A loop device is detached when its last mount is gone.
umount --lazy disks
rm -rf --one-file-system "$1"
