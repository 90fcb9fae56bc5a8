"""Runs Debian's OpenStack services for the tests. `installation.rs` starts this inside their root file system.

It starts MariaDB and one process per service (`services.py`), creates the catalog, two zones, an image, flavors and an
external network, and prints "ready". The databases are migrated once. Later starts copy them to /run.

If the test has provided a disk image, servers really boot (`hypervisor.py`), and there is one zone and no Octavia.
"""

import concurrent.futures
import json
import os
import shutil
import sys
import urllib.request

import pymysql

import hypervisor
import settings
from processes import start, wait_for_port

MIGRATED = "/var/lib/migrated"
STATE = "/run/state"

MIGRATIONS = [
    ["neutron-db-manage --config-file /etc/neutron/neutron.conf upgrade heads"],
    [
        "keystone-manage db_sync",
        "keystone-manage fernet_setup --keystone-user root --keystone-group root",
        (
            f"keystone-manage bootstrap --bootstrap-password {settings.PASSWORD} --bootstrap-region-id {settings.REGION}"
            f" --bootstrap-internal-url {settings.KEYSTONE} --bootstrap-public-url {settings.PROXY}/identity/v3"
        ),
    ],
    [
        "nova-manage api_db sync",
        f"nova-manage cell_v2 map_cell0 --database_connection {settings.database('nova_cell0')}",
        "nova-manage db sync",
        "nova-manage cell_v2 create_cell --name cell1",
    ],
    ["glance-manage db_sync", "placement-manage db sync", "octavia-db-manage upgrade head"],
    ["cinder-manage db sync"],
]


def run_all(commands):
    for command in commands:
        words = command.split()
        if start(words[0], words).wait() != 0:
            sys.exit(f"{command} failed")


def start_database():
    options = "--user=root --skip-grant-tables --socket=/run/mysql.sock --innodb-log-file-size=8M"
    options += " --innodb-flush-log-at-trx-commit=0 --innodb-use-native-aio=0 --character-set-server=utf8mb3"
    command = ["mariadbd", "--no-defaults", f"--datadir={STATE}/mysql", *options.split()]
    process = start("mariadb", command)
    wait_for_port(3306, process)
    return process


def migrate():
    os.makedirs(f"{STATE}/mysql")
    database = start_database()
    with pymysql.connect(host="127.0.0.1", user="root") as connection:
        for name in [*settings.PORTS, "nova_api", "nova_cell0"]:
            connection.query(f"CREATE DATABASE {name}")
    with concurrent.futures.ThreadPoolExecutor(len(MIGRATIONS)) as pool:
        list(pool.map(run_all, MIGRATIONS))
    database.terminate()
    database.wait()

    # Only a complete copy gets the final name.
    shutil.rmtree(f"{MIGRATED}.new", ignore_errors=True)
    shutil.move(STATE, f"{MIGRATED}.new")
    os.rename(f"{MIGRATED}.new", MIGRATED)


class AdminClient:
    def __init__(self):
        self.token = ""
        user = {"name": "admin", "domain": {"id": "default"}, "password": settings.PASSWORD}
        identity = {"methods": ["password"], "password": {"user": user}}
        scope = {"project": {"name": "admin", "domain": {"id": "default"}}}
        self.call("keystone", "/v3/auth/tokens", {"auth": {"identity": identity, "scope": scope}})

    def call(self, service, path, body, method="POST"):
        is_data = isinstance(body, bytes)
        headers = {
            "X-Auth-Token": self.token,
            "Content-Type": "application/octet-stream" if is_data else "application/json",
        }
        url = f"http://127.0.0.1:{settings.PORTS[service]}{path}"
        request = urllib.request.Request(url, body if is_data else json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request) as response:
            self.token = response.headers.get("X-Subject-Token", self.token)
            return json.loads(response.read() or "null")


def create_catalog(admin):
    for service, kind, path in settings.CATALOG:
        created = admin.call("keystone", "/v3/services", {"service": {"type": kind, "name": service}})
        urls = {"internal": f"http://127.0.0.1:{settings.PORTS[service]}", "public": f"{settings.PROXY}/{kind}"}
        for interface, url in urls.items():
            endpoint = {"service_id": created["service"]["id"], "region_id": settings.REGION}
            admin.call(
                "keystone", "/v3/endpoints", {"endpoint": {**endpoint, "interface": interface, "url": url + path}}
            )
    admin.call("keystone", "/v3/roles", {"role": {"name": "load-balancer_member"}})


def create_resources(admin):
    for zone in settings.ZONES:
        created = admin.call("nova", "/v2.1/os-aggregates", {"aggregate": {"name": zone, "availability_zone": zone}})
        path = f"/v2.1/os-aggregates/{created['aggregate']['id']}/action"
        admin.call("nova", path, {"add_host": {"host": f"host-{zone}"}})

    # No host has room for the last flavor, so its instances end in ERROR.
    for name, vcpus, ram, disk in [("small", 2, 2048, 10), ("diskless", 2, 2048, 0), ("huge", 100_000, 2048, 10)]:
        flavor = {"name": name, "id": f"flavor-{name}", "vcpus": vcpus, "ram": ram, "disk": disk}
        admin.call("nova", "/v2.1/flavors", {"flavor": flavor})

    network = {"name": "public", "router:external": True}
    if settings.BOOTS_GUESTS:
        network.update({"provider:network_type": "flat", "provider:physical_network": "public"})
    network = admin.call("neutron", "/v2.0/networks", {"network": network})
    subnet = {"network_id": network["network"]["id"], "cidr": "203.0.113.0/24", "ip_version": 4, "enable_dhcp": False}
    admin.call("neutron", "/v2.0/subnets", {"subnet": subnet})


def create_empty_images(admin):
    for image in settings.IMAGES:
        properties = {"disk_format": "raw", "container_format": "bare", "visibility": "public"}
        admin.call("glance", "/v2/images", {"id": image, "name": "debian", **properties})
        admin.call("glance", f"/v2/images/{image}/file", bytes(4096), "PUT")


def import_image():
    """Runs the command of docs/operations/images.md."""
    command = "openstack image create roadstead-node --public --disk-format raw --container-format bare --min-disk 8"
    command += f" --property hw_firmware_type=bios --property os_distro=debian --file {settings.GUEST_IMAGE}"
    command += f" --id {settings.IMAGES[0]} --os-interface internal"
    for option, value in settings.ADMIN.items():
        command += f" --os-{option.replace('_', '-')} {value}"
    run_all([command])


def start_services(names):
    program = os.path.join(os.path.dirname(__file__), "services.py")
    processes = {name: start(name, [sys.executable, program, name]) for name in names}
    for name, process in processes.items():
        wait_for_port(settings.PORTS[name], process)


def main():
    settings.write_files()
    if not os.path.exists(MIGRATED):
        migrate()
    shutil.copytree(MIGRATED, STATE)
    start_database()

    start_services(["keystone", "placement"])
    create_catalog(AdminClient())
    if settings.BOOTS_GUESTS:
        hypervisor.start_daemons()
        start_services(["glance", "nova", "cinder"])
        import_image()
    else:
        start_services(["glance", "neutron", "nova", "cinder", "octavia"])
        create_empty_images(AdminClient())
    create_resources(AdminClient())
    print("ready", flush=True)


if __name__ == "__main__":
    main()
