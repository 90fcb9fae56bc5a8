//! Tests the resources that the provider creates for each setting, and those that it leaves alone.

use anyhow::Result;
use base_clock::SystemClock;
use base_ids::{ClusterId, FleetId, OrgId};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cloud_interface::{
    CallScope, CloudAccess, CloudLoadBalancer, DesiredResource, LoadBalancerListener, LoadBalancerSpec,
    LoadBalancerState, LoadBalancerTarget, MachineState, Protocol, ResourceKind, ResourceSpec, SharedCloud,
    VolumeSpec, in_scope,
};
use serde_json::{Value, json};

use super::{OpenStack, sweep};
use crate::support::project::{Project, text};
use crate::support::{self, GIB, IMAGES, assert_fails, only_machine, resource, settle, until, volume};

pub async fn until_active(cloud: &SharedCloud, spec: &LoadBalancerSpec) -> Result<CloudLoadBalancer> {
    until(
        async || Ok(cloud.ensure_balancer(spec).await?),
        |balancer| balancer.state == LoadBalancerState::Active,
    )
    .await
}

/// Describes each listener of the project, and then each rule that admits a range of addresses.
async fn describe_ports(project: &Project) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let listeners = project.list("load-balancer/listeners", "listeners").await?;
    assert_eq!(project.list("load-balancer/pools", "pools").await?.len(), listeners.len());
    for listener in listeners {
        let path = format!("load-balancer/pools/{}", text(&listener["default_pool_id"]));
        let pool = project.get(&path).await?["pool"].take();
        let monitor =
            project.get(&format!("load-balancer/healthmonitors/{}", text(&pool["healthmonitor_id"]))).await?;
        let members = project.list(&format!("{path}/members"), "members").await?;
        let describe =
            |item: &Value| format!("{}:{}/{}", item["address"], item["protocol_port"], item["monitor_port"]);
        let members: Vec<String> = members.iter().map(describe).collect();
        lines.push(format!(
            "{} {} from {} to {} [{}] by {}",
            listener["protocol"],
            listener["protocol_port"],
            listener["allowed_cidrs"],
            pool["protocol"],
            members.join(" "),
            monitor["healthmonitor"]["type"]
        ));
    }
    let groups = project.list("network/security-groups", "security_groups").await?;
    for rule in groups.iter().filter_map(|group| group["security_group_rules"].as_array()).flatten() {
        if rule["direction"] == "ingress" && rule["remote_group_id"].is_null() {
            lines.push(format!(
                "rule {} {} from {}",
                rule["protocol"], rule["port_range_max"], rule["remote_ip_prefix"]
            ));
        }
    }
    lines.sort();
    Ok(lines.iter().map(|line| line.replace('"', "")).collect())
}

pub async fn balancers(openstack: &OpenStack) -> Result<()> {
    let provider = openstack.provider(&openstack.config(), SystemClock::shared()).await?;
    let cloud = &provider.cloud;
    let harness = support::harness(cloud.clone());
    let cluster = ClusterId::generate();
    cloud.create_machine(&harness.machine(cluster, "machine", "workers-1")).await?;
    let machine = only_machine(cloud, cluster, MachineState::Running).await?;
    let address = machine.addresses[0];

    // The second target is not a machine of the cluster.
    let mut spec = harness.balancer(cluster, "web");
    let target = LoadBalancerTarget { name: machine.name, address, machine_id: Some(machine.id) };
    spec.targets = vec![LoadBalancerTarget { address: "10.0.255.250".parse()?, ..target.clone() }, target];
    spec.listeners.push(LoadBalancerListener { port: 53, protocol: Protocol::Udp, node_port: 30_053 });
    spec.source_ranges = vec!["192.0.2.0/24".to_owned()];
    let public = until_active(cloud, &spec).await?;
    assert_eq!(
        describe_ports(&provider.project).await?,
        [
            format!("TCP 18080 from [192.0.2.0/24] to TCP [{address}:30080/30080] by TCP"),
            format!("UDP 53 from [192.0.2.0/24] to UDP [{address}:30053/30080] by TCP"),
            "rule tcp 30080 from 10.0.0.0/16".to_owned(),
            "rule udp 30053 from 10.0.0.0/16".to_owned(),
        ]
    );

    // A second load balancer changes nothing of the first, and an unchanged one causes no write.
    let other = until_active(cloud, &harness.balancer(ClusterId::generate(), "web")).await?;
    openstack.proxy.take_exchanges();
    assert_eq!(cloud.ensure_balancer(&spec).await?, public);
    let exchanges = openstack.proxy.take_exchanges();
    assert!(exchanges.iter().all(|exchange| exchange.request.starts_with("GET")), "{exchanges:?}");
    cloud.delete_balancer(other.cluster, &other.id).await?;
    until(async || Ok(cloud.list_balancers(other.cluster).await?), Vec::is_empty).await?;

    spec.listeners = vec![LoadBalancerListener { port: 18_080, protocol: Protocol::Tcp, node_port: 30_081 }];
    spec.health_check.port = 30_081;
    spec.source_ranges.clear();
    spec.options.proxy_protocol = true;
    spec.options.internal = Some(true);
    let internal = until_active(cloud, &spec).await?;
    (spec.health_check.port, spec.health_check.http_path) = (32_000, Some("/healthz".to_owned()));
    until_active(cloud, &spec).await?;
    assert_eq!(
        describe_ports(&provider.project).await?,
        [
            format!("TCP 18080 from [0.0.0.0/0] to PROXYV2 [{address}:30081/32000] by HTTP"),
            "rule tcp 30081 from 10.0.0.0/16".to_owned(),
            "rule tcp 32000 from 10.0.0.0/16".to_owned(),
        ]
    );
    assert!(
        internal.id == public.id && internal.addresses[0].to_string().starts_with("10.0."),
        "{internal:?}"
    );
    assert!(provider.project.list("network/floatingips", "floatingips").await?.is_empty());

    spec.options.certificates = vec!["certificate".to_owned()];
    assert_fails(cloud.ensure_balancer(&spec).await, "InvalidRequest", "TLS termination");
    provider.clean_up().await
}

pub async fn allowed_resources(openstack: &OpenStack) -> Result<()> {
    let mut provider = openstack.provider(&openstack.config(), SystemClock::shared()).await?;
    let project = &provider.project;
    let network = project.create("network/networks", "network", json!({"name": "office"})).await?;
    let fields = json!({"network_id": network, "cidr": "172.20.0.0/24", "ip_version": 4});
    let subnet = project.create("network/subnets", "subnet", fields).await?;

    // The operator allows one organization a subnet, an image and a volume type, and restarts the provider.
    let mut config = openstack.config();
    let organization = provider.scope.organization.map(|id| id.to_string()).unwrap_or_default();
    config["allowed_resources"] = json!({organization: [subnet, IMAGES[1], "__DEFAULT__"]});
    config["project_id"] = json!(provider.project.id);
    std::fs::write(&provider.config, config.to_string())?;
    provider.scope.access = CloudAccess { subnet_ids: vec![subnet], ..CloudAccess::default() };
    provider.cloud =
        in_scope(&support::connect(&provider.config, SystemClock::shared()).await?, &provider.scope);
    let cloud = &provider.cloud;

    let cluster = ClusterId::generate();
    let mut spec = support::harness(cloud.clone()).machine(cluster, "machine", "workers-1");
    let parameters = [("type".to_owned(), "__DEFAULT__".to_owned())].into();
    let typed = resource(
        cluster,
        "data",
        DesiredResource::Volume(VolumeSpec { size_bytes: GIB, parameters, ..Default::default() }),
    );
    let stranger =
        in_scope(cloud, &CallScope { organization: Some(OrgId::generate()), ..provider.scope.clone() });
    assert!(stranger.check_account().await?.problems.concat().contains("may not use the subnet"));
    assert_fails(stranger.create_machine(&spec).await, "InvalidRequest", "may not use the subnet");
    assert_fails(stranger.ensure_resource(&typed).await, "InvalidRequest", "may not use the volume type");
    spec.options.machine.image = Some(IMAGES[1].to_owned());
    assert_fails(stranger.create_machine(&spec).await, "InvalidRequest", "may not use the image");

    spec.options.machine.disk_gib = Some(201);
    assert_fails(cloud.create_machine(&spec).await, "InvalidRequest", "at most 200");
    assert_eq!(project.summary().await?, "networks 1");

    // A flavor without a disk gets a root volume, which is not one of the cluster's volumes.
    assert!(cloud.check_account().await?.problems.is_empty());
    (spec.machine_type, spec.options.machine.disk_gib) = ("diskless".to_owned(), None);
    cloud.create_machine(&spec).await?;
    let machine = only_machine(cloud, cluster, MachineState::Running).await?;
    assert!(machine.addresses[0].to_string().starts_with("172.20.0."), "{machine:?}");

    // The server has only the cluster's security group, and its user data blocks the metadata service.
    let server = openstack.admin.get(&format!("compute/servers/{}", machine.id)).await?["server"].take();
    assert_eq!(server["security_groups"], json!([{"name": format!("roadstead-{cluster}")}]));
    let script = String::from_utf8(STANDARD.decode(text(&server["OS-EXT-SRV-ATTR:user_data"]))?)?;
    for expected in [spec.join.token.as_str(), "169.254.169.254", "hook forward", "hook output"] {
        assert!(script.contains(expected), "{expected} is not in {script}");
    }

    let root = project.list("volumev3/volumes/detail", "volumes").await?.remove(0);
    assert_eq!((&root["size"], &root["volume_image_metadata"]["image_id"]), (&json!(20), &json!(IMAGES[1])));
    assert_eq!(cloud.list_resources(cluster, ResourceKind::Volume).await?, []);
    settle(cloud, &typed).await?;
    assert_eq!(project.summary().await?, "servers 1, volumes 2, networks 1, security_groups 1");

    sweep(cloud).await?;
    until(async || project.summary().await, |summary| summary == "networks 1").await.map(drop)
}

pub async fn foreign_resources(openstack: &OpenStack) -> Result<()> {
    let provider = openstack.provider(&openstack.config(), SystemClock::shared()).await?;
    let project = &provider.project;
    let cluster = ClusterId::generate();
    let create_all = async |cloud: &SharedCloud| -> Result<[String; 4]> {
        let harness = support::harness(cloud.clone());
        cloud.create_machine(&harness.machine(cluster, "machine", "workers-1")).await?;
        let data = settle(cloud, &resource(cluster, "data", volume(1, None))).await?;
        let of_volume = DesiredResource::Snapshot { volume_id: data.id.clone(), retain: true };
        let snapshot = settle(cloud, &resource(cluster, "copy", of_volume)).await?;
        let balancer = until_active(cloud, &harness.balancer(cluster, "web")).await?;
        Ok([only_machine(cloud, cluster, MachineState::Running).await?.id, data.id, snapshot.id, balancer.id])
    };

    // Another fleet has resources with the same names, tokens, cluster and organization. Others have only the names.
    let other_fleet =
        in_scope(&provider.cloud, &CallScope { fleet: Some(FleetId::generate()), ..provider.scope.clone() });
    let [server_id, volume_id, snapshot_id, balancer_id] = create_all(&other_fleet).await?;
    let name =
        format!("roadstead-{}", provider.scope.organization.map(|id| id.to_string()).unwrap_or_default());
    project.create("network/networks", "network", json!({"name": name})).await?;
    project.create("network/routers", "router", json!({"name": name})).await?;
    project
        .create("network/security-groups", "security_group", json!({"name": format!("roadstead-{cluster}")}))
        .await?;
    let untagged = project.create("volumev3/volumes", "volume", json!({"name": "data", "size": 1})).await?;
    let path = format!("volumev3/volumes/{untagged}");
    until(async || project.get(&path).await, |found| found["volume"]["status"] == "available").await?;
    let planted = project.resources().await?;

    let cloud = &provider.cloud;
    assert_eq!(cloud.list_inventory().await?, []);
    let own_ids = create_all(cloud).await?;
    assert!(planted.iter().all(|(_, item)| !own_ids.contains(&text(&item["id"]))), "{own_ids:?}");

    // Calls that name the planted resources have no effect.
    cloud.delete_machine(cluster, &server_id).await?;
    assert_fails(cloud.reboot_machine(cluster, &server_id).await, "InvalidRequest", "no running machine");
    assert_fails(cloud.boot_log(cluster, &server_id).await, "InvalidRequest", "no machine");
    cloud.delete_balancer(cluster, &balancer_id).await?;
    cloud.delete_resource(cluster, ResourceKind::Snapshot, &snapshot_id).await?;
    let on_foreign_server = resource(cluster, "data", volume(1, Some(&server_id)));
    assert_fails(cloud.ensure_resource(&on_foreign_server).await, "InvalidRequest", "no machine");
    for id in [volume_id, untagged] {
        cloud.delete_resource(cluster, ResourceKind::Volume, &id).await?;
        let spec = ResourceSpec { id: Some(id), ..resource(cluster, "data", volume(2, None)) };
        assert_fails(cloud.ensure_resource(&spec).await, "InvalidRequest", "no longer exists");
    }
    let foreign_items = other_fleet.list_inventory().await?;
    let summary: Vec<(&str, bool)> =
        foreign_items.iter().map(|item| (item.kind.as_str(), item.retained)).collect();
    let expected = [
        ("machine", false),
        ("load-balancer", false),
        ("volume", false),
        ("snapshot", true),
        ("network", false),
    ];
    assert_eq!(summary, expected);
    // A cluster's network has the same ID in both fleets.
    for item in foreign_items.iter().filter(|item| item.kind != "network") {
        cloud.delete_inventory_item(item).await?;
    }

    sweep(cloud).await?;
    let remaining =
        until(async || project.resources().await, |remaining| remaining.len() <= planted.len()).await?;
    assert_eq!(remaining, planted);
    sweep(&other_fleet).await?;
    until(
        async || project.summary().await,
        |summary| summary == "volumes 1, routers 1, networks 1, security_groups 1",
    )
    .await
    .map(drop)
}
