#!/bin/bash
# The init process of a machine for upstream's node suite and the benchmark of a stock kubelet, which both change it.
# Start it in new mount, PID, UTS and IPC namespaces, and in a network namespace that is not the host's.
#
# Usage: machine.sh ROOT CGROUP SHARED COMMAND...
#
# ROOT becomes the root directory, and its files replace the host's in /etc and /usr/local. CGROUP is the name of a new
# cgroup, which becomes the root cgroup; the caller removes it. SHARED is a directory of the host that stays writable.
set -eu
root=$1 cgroup=$2 shared=$3

# Moves this process into a new top-level cgroup of every hierarchy.
enter_cgroup() {
    findmnt --list --noheadings --types cgroup,cgroup2 --output TARGET | grep ^/sys/ | while read -r hierarchy; do
        mkdir "$hierarchy/$1"
        # A new cpuset of cgroup v1 accepts no process until it has CPUs and memory.
        for file in cpuset.cpus cpuset.mems; do
            if [ -e "$hierarchy/$1/$file" ]; then cat "$hierarchy/$file" >"$hierarchy/$1/$file"; fi
        done
        echo $$ >"$hierarchy/$1/cgroup.procs"
    done
}

# The root of a cgroup namespace is the cgroup of the process that creates it.
if [ -z "${HAS_CGROUP_NAMESPACE:-}" ]; then
    enter_cgroup "$cgroup"
    HAS_CGROUP_NAMESPACE=1 exec unshare --cgroup bash "$0" "$@"
fi
shift 3

mount --bind "$root" "$root"
cd "$root"
mkdir -p dev etc opt proc root rootfs run sys tmp usr/local var/{lib,log,tmp} ".$shared"
chmod 1777 tmp var/tmp
ln -s /run var/run
cp -an /etc/{alternatives,group,ld.so.cache,machine-id,nsswitch.conf,os-release,passwd,protocols,services} etc
mount --bind "$shared" ".$shared"
mount --rbind /dev dev
mount -t tmpfs tmpfs run

# The host's programs are read-only.
mv usr/local local
mount --bind -o ro /usr usr
mount --bind local usr/local
cp -P /bin /lib* /sbin .

mount -t sysfs -o ro sysfs sys
findmnt --list --noheadings --submounts --output FSTYPE,TARGET,FS-OPTIONS /sys/fs/cgroup |
    while read -r type target options; do
        mkdir -p ".$target"
        mount -t "$type" -o "rw${options#r[ow]}" "$type" ".$target"
    done

# The suite validates the system in /rootfs. A pod with a user namespace also needs one /proc that is not masked.
mount -t proc proc proc
mount --rbind . rootfs

# These kernel settings belong to the whole host.
for settings in proc/sys/{fs,kernel,vm}; do
    mount --bind -o ro "$settings" "$settings"
done

pivot_root . opt
umount --lazy /opt
mount --make-rshared /
hostname "$(cat /etc/hostname)"

# As on a real machine, no service runs in the root cgroup. The Summary API reports a service's usage by its cgroup.
enter_cgroup system

# Waiting also reaps the orphans of this PID namespace.
env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin "$@" &
wait $!
