#!/bin/bash
# The init process of a test machine, in its own namespaces. It builds what a node image would have, and runs boot.sh.
# Usage: machine.sh NAME DIRECTORY KUBERNETES_PROGRAMS IMAGES
set -eu
name=$1 dir=$2 programs=$3 images=$4
export PATH=/usr/local/bin:/usr/sbin:/usr/bin
# A proxy of the host is not reachable from here.
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
hostname "$name"

# The machine has its own copy of every directory that it writes to.
cp -a /etc "$dir/etc"
mkdir -p "$dir"/{var/lib,var/log,usr/local/bin,usr/libexec,opt}
for path in /etc /var/lib /var/log /usr/local/bin /usr/libexec /opt; do
    mount --bind "$dir$path" "$path"
done
mount -t tmpfs tmpfs /run
mount --make-rshared /
rm -rf /etc/cni /etc/containerd /etc/kubernetes /etc/hosts /etc/resolv.conf
echo "127.0.0.1 localhost $name" >/etc/hosts
echo "nameserver 192.0.2.53" >/etc/resolv.conf
echo 1 >/proc/sys/net/ipv4/ip_forward

# A kubelet changes these settings, which belong to the whole host.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
    echo 0 >"$dir/${setting##*/}"
    mount --bind "$dir/${setting##*/}" "/proc/sys/$setting"
done

# A kubelet removes the cgroups of pods that it does not know, so each needs its own root.
cgroup=$(basename "$dir")
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir "/sys/fs/cgroup/$cgroup"
else
    for hierarchy in /sys/fs/cgroup/*/; do mkdir -p "$hierarchy$cgroup"; done
fi

install -m 755 "$(dirname "$0")/systemctl.sh" /usr/local/bin/systemctl
ln -s "$programs/kubelet" /usr/local/bin/kubelet
# This check needs the kernel's build configuration, and refuses cgroup v1 in newer versions.
printf '#!/bin/sh\nexec %s "$@" --ignore-preflight-errors=SystemVerification\n' "$programs/kubeadm" >/usr/local/bin/kubeadm
chmod 755 /usr/local/bin/kubeadm

cat >/etc/systemd/system/kubelet.service <<UNIT
ExecStart=. /var/lib/kubelet/kubeadm-flags.env; exec kubelet \$KUBELET_KUBEADM_ARGS \
--config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --provider-id=test://$name \
--cgroup-driver=cgroupfs --cgroup-root=/$cgroup --fail-cgroupv1=false --fail-swap-on=false --oom-score-adj=0
UNIT

mkdir /etc/containerd
cat >/etc/containerd/config.toml <<CONFIG
version = 2
[debug]
  level = "warn"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "roadstead.local/pause:1"
  restrict_oom_score_adj = true
  disable_apparmor = true
  containerd.snapshotter = "native"
  cni.bin_dir = "/usr/lib/cni"
CONFIG
containerd &
until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done
for image in "$images"/*.tar; do
    ctr --timeout 5m --connect-timeout 1m --namespace k8s.io images import --snapshotter native "$image"
done

"$dir/boot.sh" || echo "the bootstrap data has failed"

# Waiting also reaps the orphans of this PID namespace.
while true; do
    sleep 3600 &
    wait $!
done
