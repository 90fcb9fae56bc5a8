//! Tests which other hosts a cloud provider's machine reaches.

use dev_netlab::NetnsHost;
use node_network::RunId;
use node_network::host::{DEFAULT_RANGE, HostNetwork};
use node_network::isolation::{FIRST_MACHINE, HostAccess};

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_machine_reaches_the_internet_but_no_private_network() {
    let host = NetnsHost::create();
    let data = tempfile::tempdir().unwrap();
    let run_id = RunId::from_data_dir(data.path());
    let network = host.block_on(HostNetwork::create(&run_id, DEFAULT_RANGE.parse().unwrap())).unwrap();
    let address = network.node_address(FIRST_MACHINE).unwrap();
    let gateway = network.gateway();
    let access = HostAccess {
        gateway: (gateway, 6443).into(),
        edge: Some("10.1.2.3:80".parse().unwrap()),
        balancer_pool: "198.19.0.0/24".parse().unwrap(),
        name_servers: vec!["192.168.1.2".parse().unwrap()],
        ports: vec![5000],
    };
    host.block_on(network.restrict_machines(&access)).unwrap();
    let machine = NetnsHost::create();
    host.sh(&format!(
        "bridge=$(ip -brief link show type bridge | cut -d ' ' -f 1)
         ip link add machine up master $bridge type veth peer name eth0 netns {}",
        machine.path()
    ));
    machine.sh(&format!(
        "ip link set eth0 up; ip addr add {address}/24 dev eth0; ip route add default via {gateway}"
    ));

    for (number, (address, open_ports)) in [
        ("198.51.100.2", vec![53, 80, 5000]),
        ("192.168.1.2", vec![53, 5000]),
        ("10.1.2.3", vec![80, 5000]),
        ("172.16.0.2", vec![5000]),
        ("100.64.0.2", vec![5000]),
        ("169.254.169.254", vec![]),
    ]
    .into_iter()
    .enumerate()
    {
        let other = host.attach(&format!("link{number}"), &[(address, "198.51.100.254")]);
        for port in [5000_u16, 80, 53] {
            let target = format!("{address}:{port}");
            other.serve("other", port);
            host.expect(&target, "other");
            machine.expect(&target, if open_ports.contains(&port) { "other" } else { "dropped" });
        }
    }
}
