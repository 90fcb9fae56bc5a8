//! Builds a pod's CRI sandbox configuration (names, DNS, ports and namespaces) and its hosts file.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use node_runtime::cri::{
    DnsConfig, LinuxPodSandboxConfig, PodSandboxConfig, PodSandboxMetadata, PortMapping, Protocol,
    UserNamespace,
};

use super::security;
use crate::lifecycle::observed::label;
use crate::pod::{CONFIG_SOURCE_ANNOTATION, ContainerRole, PodExt};
use crate::resources::{amounts, qos};

/// Settings shared by all sandboxes of a node.
#[derive(Debug, Clone)]
pub struct SandboxSettings {
    pub logs: std::path::PathBuf,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    /// The text of the node's resolv.conf.
    pub resolv_conf: String,
}

/// glibc uses at most three name servers. Older versions use six search domains; upstream allows 32 in 2048
/// characters.
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;

/// Maximum host name length: 64 bytes including the terminating NUL.
const MAX_HOSTNAME: usize = 63;

/// Returns the sandbox's configuration. `user_namespace` is the pod's own user namespace, if it has one.
pub fn config(
    pod: &Pod,
    attempt: u32,
    cgroup: &str,
    user_namespace: Option<UserNamespace>,
    settings: &SandboxSettings,
) -> PodSandboxConfig {
    let mut labels: HashMap<String, String> = pod.metadata.labels.clone().into_iter().flatten().collect();
    labels.insert(label::POD_NAME.to_owned(), pod.name().to_owned());
    labels.insert(label::POD_NAMESPACE.to_owned(), pod.namespace().to_owned());
    labels.insert(label::POD_UID.to_owned(), pod.uid().to_owned());
    let mut annotations: HashMap<String, String> =
        pod.metadata.annotations.clone().into_iter().flatten().collect();
    if !pod.is_static() {
        annotations.insert(CONFIG_SOURCE_ANNOTATION.to_owned(), "api".to_owned());
    }

    let sysctls = pod.spec().and_then(|spec| spec.security_context.as_ref()?.sysctls.as_ref());
    let sysctls = sysctls
        .into_iter()
        .flatten()
        .map(|sysctl| (security::sysctl_name(&sysctl.name), sysctl.value.clone()));
    let overhead = amounts::overhead(pod);
    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            namespace: pod.namespace().to_owned(),
            attempt,
        }),
        hostname: if pod.is_host_network() { String::new() } else { hostname(pod, &settings.cluster_domain) },
        log_directory: log_dir(&settings.logs, pod).display().to_string(),
        dns_config: Some(dns(pod, settings)),
        port_mappings: if pod.is_host_network() { Vec::new() } else { ports(pod) },
        labels,
        annotations,
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: cgroup.to_owned(),
            security_context: Some(security::sandbox_context(pod, user_namespace)),
            overhead: Some(qos::linux_resources(&overhead, &overhead)),
            resources: Some(qos::linux_resources(
                &amounts::peak(pod, amounts::requests),
                &amounts::peak(pod, amounts::limits),
            )),
            sysctls: sysctls.collect(),
        }),
    }
}

/// `<logs>/<namespace>_<name>_<uid>`: upstream's path, which log collectors parse.
pub fn log_dir(logs: &Path, pod: &Pod) -> std::path::PathBuf {
    logs.join(format!("{}_{}_{}", pod.namespace(), pod.name(), pod.uid()))
}

/// Returns the pod's host name, fully qualified if it sets `setHostnameAsFQDN`.
pub fn hostname(pod: &Pod, cluster_domain: &str) -> String {
    let is_qualified = pod.spec().is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true));
    let (name, fqdn) = hostname_and_fqdn(pod, cluster_domain);
    fqdn.filter(|_| is_qualified).unwrap_or(name)
}

/// Fails with upstream's message if the kernel would refuse `hostname`. Only an FQDN can be that long.
pub fn check_hostname(hostname: &str) -> Result<(), String> {
    const MAX_BYTES: usize = 64;
    match hostname.len() {
        ..=MAX_BYTES => Ok(()),
        length => Err(format!(
            "failed to construct FQDN from pod hostname and cluster domain, FQDN {hostname} is too long ({MAX_BYTES} \
             characters is the max, {length} characters requested)"
        )),
    }
}

/// Returns the pod's host name and, if it has a subdomain and no `hostnameOverride`, its FQDN.
fn hostname_and_fqdn(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let field =
        |get: fn(&PodSpec) -> &Option<String>| get(pod.spec()?).as_deref().filter(|name| !name.is_empty());
    let replacement = field(|spec| &spec.hostname_override);
    let name = replacement.or(field(|spec| &spec.hostname)).unwrap_or(pod.name());
    let name: String = name.chars().take(MAX_HOSTNAME).collect();
    let name = name.trim_end_matches(['-', '.']).to_owned();
    let subdomain = field(|spec| &spec.subdomain).filter(|_| replacement.is_none());
    let fqdn =
        subdomain.map(|subdomain| format!("{name}.{subdomain}.{}.svc.{cluster_domain}", pod.namespace()));
    (name, fqdn)
}

/// The text of /etc/hosts in the pod's containers.
pub fn hosts(pod: &Pod, ips: &[String], node_hosts: &str, cluster_domain: &str) -> String {
    let mut text = if pod.is_host_network() {
        format!("# Kubernetes-managed hosts file (host network).\n{node_hosts}")
    } else {
        "# Kubernetes-managed hosts file.\n\
         127.0.0.1\tlocalhost\n\
         ::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::0\tip6-localnet\n\
         fe00::0\tip6-mcastprefix\n\
         fe00::1\tip6-allnodes\n\
         fe00::2\tip6-allrouters\n"
            .to_owned()
    };

    if !pod.is_host_network() {
        let (name, fqdn) = hostname_and_fqdn(pod, cluster_domain);
        for ip in ips {
            text += &match &fqdn {
                Some(fqdn) => format!("{ip}\t{fqdn}\t{name}\n"),
                None => format!("{ip}\t{name}\n"),
            };
        }
    }

    let aliases = pod.spec().and_then(|spec| spec.host_aliases.clone()).unwrap_or_default();
    if !aliases.is_empty() {
        text += "\n# Entries added by HostAliases.\n";
        for alias in aliases {
            text += &format!("{}\t{}\n", alias.ip, alias.hostnames.unwrap_or_default().join("\t"));
        }
    }
    text
}

fn dns(pod: &Pod, settings: &SandboxSettings) -> DnsConfig {
    let node = parse_resolv_conf(&settings.resolv_conf);
    let policy = match pod.spec().and_then(|spec| spec.dns_policy.as_deref()) {
        Some("ClusterFirst") | None if pod.is_host_network() => "Default",
        Some(policy) => policy,
        None => "ClusterFirst",
    };

    let mut config = match policy {
        "None" => DnsConfig::default(),
        // Without cluster DNS, fall back to the node's resolver.
        "ClusterFirst" | "ClusterFirstWithHostNet" if !settings.cluster_dns.is_empty() => {
            let domain = &settings.cluster_domain;
            let cluster_searches =
                [format!("{}.svc.{domain}", pod.namespace()), format!("svc.{domain}"), domain.clone()];
            DnsConfig {
                servers: settings.cluster_dns.iter().map(IpAddr::to_string).collect(),
                searches: cluster_searches.into_iter().chain(node.searches).collect(),
                options: vec!["ndots:5".to_owned()],
            }
        }
        _ => node,
    };

    if let Some(pod_dns) = pod.spec().and_then(|spec| spec.dns_config.clone()) {
        config.servers.extend(pod_dns.nameservers.into_iter().flatten());
        config.searches.extend(pod_dns.searches.into_iter().flatten());
        let mut options: BTreeMap<String, Option<String>> = BTreeMap::new();
        for option in std::mem::take(&mut config.options) {
            let (name, value) =
                option.split_once(':').map_or((option.as_str(), None), |(name, value)| (name, Some(value)));
            options.insert(name.to_owned(), value.map(str::to_owned));
        }

        let named = pod_dns
            .options
            .into_iter()
            .flatten()
            .filter_map(|pod_option| Some((pod_option.name?, pod_option.value)));
        options.extend(named.map(|(name, value)| (name, value.filter(|value| !value.is_empty()))));
        let print = |(name, value): (String, Option<String>)| {
            value.map_or(name.clone(), |value| format!("{name}:{value}"))
        };
        config.options = options.into_iter().map(print).collect();
    }

    let mut unique = std::collections::BTreeSet::new();
    config.servers.retain(|server| unique.insert(server.clone()));
    unique.clear();
    config.searches.retain(|search| unique.insert(search.clone()));
    config.servers.truncate(MAX_SERVERS);
    config.searches.truncate(MAX_SEARCHES);
    config
}

fn parse_resolv_conf(text: &str) -> DnsConfig {
    let mut config = DnsConfig::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => config.servers.extend(words.next().map(str::to_owned)),
            Some("search") => {
                config.searches = words.filter(|word| *word != ".").map(str::to_owned).collect()
            }
            Some("options") => config.options = words.map(str::to_owned).collect(),
            _ => {}
        }
    }
    config
}

/// Returns the pod's host port mappings.
pub fn ports(pod: &Pod) -> Vec<PortMapping> {
    let mut mappings = Vec::new();
    for (_, container) in pod.containers().filter(|(role, _)| *role != ContainerRole::Init) {
        for port in container.ports.iter().flatten() {
            let Some(host_port) = port.host_port.filter(|port| *port > 0) else { continue };
            let protocol = match port.protocol.as_deref() {
                Some("UDP") => Protocol::Udp,
                Some("SCTP") => Protocol::Sctp,
                _ => Protocol::Tcp,
            };
            mappings.push(PortMapping {
                protocol: protocol.into(),
                container_port: port.container_port,
                host_port,
                host_ip: port.host_ip.clone().unwrap_or_default(),
            });
        }
    }
    mappings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: serde_json::Value) -> Pod {
        let mut spec = spec;
        spec["containers"] = json!([{ "name": "main" }]);
        serde_json::from_value(
            json!({ "metadata": { "name": "web", "namespace": "blue", "uid": "u1" }, "spec": spec }),
        )
        .unwrap()
    }

    fn test_settings() -> SandboxSettings {
        SandboxSettings {
            logs: "/logs".into(),
            cluster_dns: vec!["10.96.0.10".parse().unwrap()],
            cluster_domain: "cluster.local".into(),
            resolv_conf: "# old\nnameserver 192.0.2.1\nsearch example.org\noptions ndots:2 timeout:1\n"
                .into(),
        }
    }

    #[test]
    fn dns_follows_the_policy() {
        let cluster = "10.96.0.10|blue.svc.cluster.local svc.cluster.local cluster.local example.org|ndots:5";
        let node = "192.0.2.1|example.org|ndots:2 timeout:1";
        for (spec, expected) in [
            (json!({}), cluster),
            (json!({ "dnsPolicy": "ClusterFirst" }), cluster),
            (json!({ "dnsPolicy": "ClusterFirst", "hostNetwork": true }), node),
            (json!({ "dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true }), cluster),
            (json!({ "dnsPolicy": "Default" }), node),
            (
                json!({ "dnsPolicy": "None", "dnsConfig": { "nameservers": ["1.1.1.1"], "searches": ["a"],
                     "options": [{ "name": "ndots", "value": "1" }, { "name": "edns0" }] } }),
                "1.1.1.1|a|edns0 ndots:1",
            ),
            (
                json!({ "dnsConfig": { "nameservers": ["10.96.0.10", "1.1.1.1"], "options": [{ "name": "ndots", "value": "3" }] } }),
                "10.96.0.10 1.1.1.1|blue.svc.cluster.local svc.cluster.local cluster.local example.org|ndots:3",
            ),
        ] {
            let actual = dns(&pod(spec.clone()), &test_settings());
            let line = [actual.servers, actual.searches, actual.options].map(|list| list.join(" ")).join("|");
            assert_eq!(line, expected, "{spec}");
        }
    }

    #[test]
    fn a_hostname_has_at_most_64_bytes() {
        assert_eq!([64, 65].map(|length| check_hostname(&"a".repeat(length)).is_ok()), [true, false]);
    }

    #[test]
    fn hostname_and_hosts_file_follow_the_spec() {
        for (spec, name, line) in [
            (json!({}), "web", "10.244.0.9\tweb"),
            (json!({ "hostnameOverride": "a.b" }), "a.b", "10.244.0.9\ta.b"),
            (
                json!({ "hostnameOverride": "a.b", "hostname": "h", "subdomain": "s" }),
                "a.b",
                "10.244.0.9\ta.b",
            ),
            (json!({ "hostname": "h" }), "h", "10.244.0.9\th"),
            (json!({ "hostname": "h", "subdomain": "s" }), "h", "10.244.0.9\th.s.blue.svc.cluster.local\th"),
            (
                json!({ "hostname": "h", "subdomain": "s", "setHostnameAsFQDN": true }),
                "h.s.blue.svc.cluster.local",
                "10.244.0.9\th.s.blue.svc.cluster.local\th",
            ),
            (
                json!({ "hostAliases": [{ "ip": "1.2.3.4", "hostnames": ["a", "b"] }] }),
                "web",
                "1.2.3.4\ta\tb",
            ),
        ] {
            let pod = pod(spec.clone());
            assert_eq!(hostname(&pod, "cluster.local"), name, "{spec}");
            let hosts = hosts(&pod, &["10.244.0.9".to_owned()], "", "cluster.local");
            assert!(hosts.lines().any(|hosts_line| hosts_line == line), "{spec}: {hosts}");
        }
    }
}
