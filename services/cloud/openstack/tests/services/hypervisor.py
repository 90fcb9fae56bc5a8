"""Starts what a real guest needs: libvirt for Nova, and Neutron's server and agents with their message broker.

All of these are upstream's daemons, without a change.
"""

import os
import shutil
import subprocess

import settings
from processes import start, wait_for_port

NEUTRON_AGENTS = ["linuxbridge", "dhcp", "l3", "metadata"]

# The packages are only unpacked, so their scripts have not chosen among these alternatives.
ALTERNATIVES = [
    f"{table}{suffix}" for table in ("iptables", "ip6tables", "ebtables") for suffix in ("", "-save", "-restore")
]

# Without the file systems of cgroups, libvirt changes nothing outside the test's namespaces.
QEMU_CONFIG = """
user = "root"
group = "root"
security_driver = "none"
namespaces = []
cgroup_controllers = []
stdio_handler = "file"
"""


def start_daemons():
    if not os.path.islink("/var/run"):
        shutil.rmtree("/var/run", ignore_errors=True)
        os.symlink("/run", "/var/run")
    prepare_network()
    start_libvirt()
    start_neutron()


def prepare_network():
    os.makedirs("/run/bin")
    for name in ALTERNATIVES:
        os.symlink("/usr/sbin/xtables-nft-multi", f"/run/bin/{name}")

    # The external network is a bridge, whose address is the only thing that a guest can reach outside its subnet.
    for command in [
        f"link add {settings.EXTERNAL_BRIDGE} up type bridge",
        f"address add {settings.EXTERNAL_GATEWAY}/24 dev {settings.EXTERNAL_BRIDGE}",
    ]:
        subprocess.run(["ip", *command.split()], check=True)


def start_libvirt():
    os.makedirs("/etc/libvirt", exist_ok=True)
    with open("/etc/libvirt/qemu.conf", "w") as file:
        file.write(QEMU_CONFIG)
    with open("/etc/libvirt/libvirtd.conf", "w") as file:
        file.write('auth_unix_ro = "none"\nauth_unix_rw = "none"\n')
    for directory in ("/var/lib/libvirt", "/var/cache/libvirt", "/etc/libvirt/qemu"):
        os.makedirs(directory, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    start("libvirtd", ["libvirtd"])


def start_neutron():
    # Erlang's schedulers would otherwise spin while they wait, and take CPU time from the guest.
    broker = {
        "HOME": "/run/state",
        "RABBITMQ_MNESIA_BASE": "/run/state/rabbitmq",
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
    }
    wait_for_port(5672, start("rabbitmq", ["/usr/lib/rabbitmq/bin/rabbitmq-server"], broker))

    config = ["--config-file", "/etc/neutron/neutron.conf"]
    wait_for_port(settings.PORTS["neutron"], start("neutron", ["neutron-server", *config]))
    for agent in NEUTRON_AGENTS:
        start(f"neutron-{agent}", [f"neutron-{agent}-agent", *config])
