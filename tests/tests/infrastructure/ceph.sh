#!/bin/sh
# Starts one monitor, one OSD that keeps its data in memory, and radosgw on port 9000: sh ceph.sh ROOT_FILE_SYSTEM
#
# The caller must have its own mount, network and PID namespaces, with which the mounts and the daemons end.
set -eu
root=$1
fsid=$(cat /proc/sys/kernel/random/uuid)
osd=$(cat /proc/sys/kernel/random/uuid)

mount -t tmpfs tmpfs "$root/run"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mkdir "$root/run/ceph" "$root/run/osd"
cat >"$root/run/ceph.conf" <<EOF
[global]
fsid = $fsid
mon_host = v2:127.0.0.1:3300
ms_bind_msgr1 = false
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
run_dir = /run/ceph
log_to_file = false
mon_cluster_log_to_file = false
mon_data = /run/mon
paxos_propose_interval = 0.1
osd_data = /run/osd
osd_objectstore = memstore
osd_pool_default_size = 1
osd_pool_default_pg_num = 1
osd_crush_chooseleaf_type = 0
rgw_frontends = beast endpoint=127.0.0.1:9000
rgw_thread_pool_size = 16
EOF

export CEPH_CONF=/run/ceph.conf
step() { timeout 120 chroot "$root" "$@"; }

step monmaptool --create --fsid "$fsid" --addv a '[v2:127.0.0.1:3300]' /run/monmap
step ceph-mon --id a --mkfs --monmap /run/monmap
chroot "$root" ceph-mon --id a -f &
step ceph osd new "$osd"
step ceph-osd --id 0 --mkfs --osd-uuid "$osd"
chroot "$root" ceph-osd --id 0 -f &
step radosgw-admin user create --uid fleet --display-name fleet --access-key fleet --secret fleet-secret
chroot "$root" radosgw -f &
