#!/bin/sh
# Runs in the machine of the section `stock-node`. The arguments are those of `roadstead node join`.
set -eu

# The benchmark ends the agent when it has measured it. containerd and the CNI configuration stay.
roadstead-node node join "$@"
nft flush ruleset

# A kubelet insists on writing these settings, which belong to the whole host.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    echo 0 >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done

# The size of the connection tracking table belongs to the whole host too.
kube-proxy --kubeconfig=/etc/kubeconfig --proxy-mode=nftables --conntrack-max-per-core=0 --oom-score-adj=0 &
exec kubelet --kubeconfig=/etc/kubeconfig --root-dir=/var/lib/stock-kubelet --cluster-dns=10.96.0.10 \
    --fail-cgroupv1=false --fail-swap-on=false --oom-score-adj=0 --eviction-hard='memory.available<100Mi'
