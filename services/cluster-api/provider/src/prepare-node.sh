# Prepares a machine for `kubeadm join`: makes the cluster's name resolvable, and installs the companion as a service.
# The controller sets hosts_entry, binary_url and binary_sha256 above.
# shellcheck shell=sh disable=SC2154
set -eu

if [ -n "$hosts_entry" ] && ! grep -qxF "$hosts_entry" /etc/hosts; then
    printf '\n%s\n' "$hosts_entry" >>/etc/hosts
fi

# An image that has the program needs no download.
if ! program=$(command -v roadstead); then
    program=/usr/local/bin/roadstead
    # The digest authenticates the file, so the machine need not trust the manager's certificate.
    curl --fail --silent --show-error --insecure --connect-timeout 10 --retry 10 --retry-connrefused \
        --output "$program.partial" "$binary_url"
    echo "$binary_sha256  $program.partial" | sha256sum --check --quiet
    chmod 755 "$program.partial"
    mv "$program.partial" "$program"
fi

cni_bin_dir=/opt/cni/bin
[ -x "$cni_bin_dir/host-local" ] || cni_bin_dir=/usr/lib/cni

cat >/etc/systemd/system/roadstead-companion.service <<UNIT
[Unit]
Description=Roadstead companion for a stock kubelet
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStart=$program node companion --cni-bin-dir $cni_bin_dir
Restart=always
RestartSec=5
# DNS and the tunnel run in a child process, which continues during a restart.
KillMode=process

[Install]
WantedBy=multi-user.target
UNIT
