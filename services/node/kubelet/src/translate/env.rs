//! Computes a container's environment, and expands `$(NAME)` references in its command.
//!
//! This is pure: objects from the API are passed in as [`EnvSources`]. Later entries take precedence. An
//! entry may refer to earlier entries and to service variables, and overrides a service variable of the same
//! name.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVarSource, Pod, Secret, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use node_volumes::ByteBudget;
use node_volumes::downward::{self, PodAddresses};

/// Maximum size of an environment or a command. The kernel starts no program with more than 6 MiB of both.
pub const EXPANSION_LIMIT_MIB: usize = 8;

/// The overhead of one variable in bytes, which is charged in addition to its name and value.
const VARIABLE_BYTES: usize = 16;

/// The data that a container's environment refers to. A name that maps to `None` was fetched and does not
/// exist.
#[derive(Debug, Default)]
pub struct EnvSources {
    pub config_maps: BTreeMap<String, Option<ConfigMap>>,
    pub secrets: BTreeMap<String, Option<Secret>>,
    /// Contents of `fileKeyRef` files, by volume and path.
    pub files: BTreeMap<(String, String), String>,
    pub services: BTreeMap<String, String>,
    pub addresses: PodAddresses,
    pub allocatable: BTreeMap<String, Quantity>,
}

/// Names of the ConfigMaps and Secrets that `container` takes variables from.
pub fn references(container: &Container) -> (BTreeSet<String>, BTreeSet<String>) {
    let mut maps = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    for from in container.env_from.iter().flatten() {
        maps.extend(from.config_map_ref.as_ref().map(|item| item.name.clone()));
        secrets.extend(from.secret_ref.as_ref().map(|item| item.name.clone()));
    }
    for source in container.env.iter().flatten().filter_map(|item| item.value_from.as_ref()) {
        maps.extend(source.config_map_key_ref.as_ref().map(|item| item.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|item| item.name.clone()));
    }
    (maps, secrets)
}

/// Returns a container's variables, or an error message if a required source is missing or they are too large.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &EnvSources,
) -> Result<BTreeMap<String, String>, String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    let mut budget = ByteBudget::new("the container's environment", EXPANSION_LIMIT_MIB);

    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        let values = if let Some(reference) = &from.config_map_ref {
            let object = sources.config_maps.get(&reference.name).and_then(Option::as_ref);
            if object.is_none() && !reference.optional.unwrap_or(false) {
                return Err(format!("configmap \"{}\" not found", reference.name));
            }
            object.and_then(|object| object.data.clone()).unwrap_or_default()
        } else if let Some(reference) = &from.secret_ref {
            let object = sources.secrets.get(&reference.name).and_then(Option::as_ref);
            if object.is_none() && !reference.optional.unwrap_or(false) {
                return Err(format!("secret \"{}\" not found", reference.name));
            }
            let data = object.and_then(|object| object.data.clone()).unwrap_or_default();
            data.into_iter()
                .map(|(key, ByteString(value))| (key, String::from_utf8_lossy(&value).into_owned()))
                .collect()
        } else {
            BTreeMap::new()
        };

        // A name cannot contain `=` or NUL. Upstream also skips such keys.
        let usable = values.into_iter().filter(|(key, _)| !key.is_empty() && !key.contains(['=', '\0']));
        for (key, value) in usable {
            budget.spend(prefix.len() + key.len() + value.len() + VARIABLE_BYTES)?;
            variables.insert(format!("{prefix}{key}"), value);
        }
    }

    for entry in container.env.iter().flatten() {
        let value = match (&entry.value, &entry.value_from) {
            (Some(value), _) if !value.is_empty() => {
                let value_of =
                    |name: &str| variables.get(name).or_else(|| sources.services.get(name)).cloned();
                expand(value, &value_of, &mut budget)?
            }
            (_, Some(source)) => match resolve_value_from(pod, container, namespace, source, sources)? {
                Some(value) => budget.spend(value.len()).map(|()| value)?,
                None => continue,
            },
            _ => String::new(),
        };
        variables.insert(entry.name.clone(), value);
    }

    for (name, value) in &sources.services {
        variables.entry(name.clone()).or_insert_with(|| value.clone());
    }
    Ok(variables)
}

/// Returns the bytes that an environment is charged for.
pub fn size_bytes(variables: &BTreeMap<String, String>) -> usize {
    variables.iter().map(|(name, value)| name.len() + value.len() + VARIABLE_BYTES).sum()
}

/// Resolves one `valueFrom`. Returns `None` if it is optional and missing.
fn resolve_value_from(
    pod: &Pod,
    container: &Container,
    namespace: &str,
    source: &EnvVarSource,
    sources: &EnvSources,
) -> Result<Option<String>, String> {
    if let Some(field) = &source.field_ref {
        return downward::field(pod, &field.field_path, Some(&sources.addresses)).map(Some);
    }
    if let Some(resource) = &source.resource_field_ref {
        return downward::resource(pod, Some(&container.name), resource, &sources.allocatable).map(Some);
    }

    if let Some(selector) = &source.config_map_key_ref {
        let optional = selector.optional.unwrap_or(false);
        let Some(Some(object)) = sources.config_maps.get(&selector.name) else {
            return if optional {
                Ok(None)
            } else {
                Err(format!("configmap \"{}\" not found", selector.name))
            };
        };
        return match object.data.as_ref().and_then(|data| data.get(&selector.key)) {
            Some(value) => Ok(Some(value.clone())),
            None if optional => Ok(None),
            None => {
                Err(format!("couldn't find key {} in ConfigMap {namespace}/{}", selector.key, selector.name))
            }
        };
    }

    if let Some(selector) = &source.secret_key_ref {
        let optional = selector.optional.unwrap_or(false);
        let Some(Some(object)) = sources.secrets.get(&selector.name) else {
            return if optional { Ok(None) } else { Err(format!("secret \"{}\" not found", selector.name)) };
        };
        return match object.data.as_ref().and_then(|data| data.get(&selector.key)) {
            Some(ByteString(value)) => Ok(Some(String::from_utf8_lossy(value).into_owned())),
            None if optional => Ok(None),
            None => {
                Err(format!("couldn't find key {} in Secret {namespace}/{}", selector.key, selector.name))
            }
        };
    }

    if let Some(selector) = &source.file_key_ref {
        let text = sources
            .files
            .get(&(selector.volume_name.clone(), selector.path.clone()))
            .map_or("", String::as_str);
        return match super::env_file::value(text, &selector.key)? {
            None if selector.optional != Some(true) => Err(format!(
                "environment variable key \"{}\" not found in file \"{}\"",
                selector.key, selector.path
            )),
            value => Ok(value.map(str::to_owned)),
        };
    }

    Err("this kind of environment source is not supported on this node".to_owned())
}

/// Replaces each `$(NAME)` with the result of `value_of`. Unknown names are left unchanged, and `$$` becomes
/// `$`. Each replacement is charged to `budget`, because 40 variables that each double the last would fill any node.
pub fn expand(
    text: &str,
    value_of: &dyn Fn(&str) -> Option<String>,
    budget: &mut ByteBudget,
) -> Result<String, String> {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    // Without this, each of many `$(` would search the rest of the text in vain.
    let unclosed_bytes = text.rsplit(')').next().map_or(0, str::len);
    while let Some(position) = rest.find('$') {
        expanded.push_str(&rest[..position]);
        let after = &rest[position + 1..];
        if let Some(after) = after.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, tail)) = after
            .strip_prefix('(')
            .filter(|inner| inner.len() > unclosed_bytes)
            .and_then(|inner| inner.split_once(')'))
        {
            match value_of(name) {
                Some(value) => {
                    budget.spend(value.len())?;
                    expanded.push_str(&value);
                }
                None => expanded.push_str(&format!("$({name})")),
            }
            rest = tail;
        } else {
            expanded.push('$');
            rest = after;
        }
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// Expands the variables in each word of a command.
pub fn expand_command(
    words: Option<&[String]>,
    value_of: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    let mut budget = ByteBudget::new("the command", EXPANSION_LIMIT_MIB);
    words.into_iter().flatten().map(|word| expand(word, value_of, &mut budget)).collect()
}

/// Returns the service variables: always for the `kubernetes` Service, and for the Services in the pod's
/// namespace if `enableServiceLinks` is on.
pub fn services(pod: &Pod, services: &[std::sync::Arc<Service>]) -> BTreeMap<String, String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let mut variables = BTreeMap::new();
    let is_kubernetes = |service: &Service| {
        service.metadata.namespace.as_deref() == Some("default")
            && service.metadata.name.as_deref() == Some("kubernetes")
    };
    // A Service named `kubernetes` in the pod's namespace overrides the API server's.
    for service in services.iter().filter(|candidate| is_kubernetes(candidate)) {
        variables.extend(service_variables(service));
    }
    for service in services
        .iter()
        .filter(|candidate| links && candidate.metadata.namespace.as_deref() == Some(namespace))
    {
        variables.extend(service_variables(service));
    }
    variables
}

fn service_variables(service: &Service) -> Vec<(String, String)> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let address = spec.cluster_ip.as_deref().unwrap_or_default();
    let ports = spec.ports.as_deref().unwrap_or_default();
    let Some(first) = ports.first().filter(|_| !address.is_empty() && address != "None") else {
        return Vec::new();
    };
    let upper = |name: &str| name.to_uppercase().replace('-', "_");
    let name = upper(service.metadata.name.as_deref().unwrap_or_default());
    let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };

    let mut variables = vec![
        (format!("{name}_SERVICE_HOST"), address.to_owned()),
        (format!("{name}_SERVICE_PORT"), first.port.to_string()),
    ];
    for port in ports {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            variables.push((format!("{name}_SERVICE_PORT_{}", upper(port_name)), port.port.to_string()));
        }
    }
    let protocol_of =
        |port: &k8s_openapi::api::core::v1::ServicePort| port.protocol.clone().unwrap_or("TCP".into());
    let url = |port: &k8s_openapi::api::core::v1::ServicePort| {
        format!("{}://{host}:{}", protocol_of(port).to_lowercase(), port.port)
    };
    variables.push((format!("{name}_PORT"), url(first)));
    for port in ports {
        let prefix = format!("{name}_PORT_{}_{}", port.port, protocol_of(port).to_uppercase());
        variables.push((prefix.clone(), url(port)));
        variables.push((format!("{prefix}_PROTO"), protocol_of(port).to_lowercase()));
        variables.push((format!("{prefix}_PORT"), port.port.to_string()));
        variables.push((format!("{prefix}_ADDR"), address.to_owned()));
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn dollars_are_expanded_as_upstream_does() {
        let value_of = |name: &str| (name == "A").then(|| "1".to_owned());
        for (text, expanded) in [
            ("plain", "plain"),
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(A", "$(A"),
            ("$A", "$A"),
            ("cost: 5$", "cost: 5$"),
            ("$()", "$()"),
        ] {
            assert_eq!(expand_command(Some(&[text.to_owned()]), &value_of).unwrap(), [expanded], "{text}");
        }
    }

    #[test]
    fn a_small_spec_cannot_make_a_huge_environment() {
        let doubling = vec![json!({ "name": "A", "value": "$(A)$(A)" }); 64];
        let prefixed = vec![json!({ "prefix": "P".repeat(1 << 20), "configMapRef": { "name": "m" } }); 5];
        for container in [json!({ "env": doubling }), json!({ "envFrom": prefixed })] {
            check(container, Err("the container's environment would take more than 8 MiB"));
        }

        let megabyte = |_: &str| Some("x".repeat(1 << 20));
        let command = expand_command(Some(&vec!["$(A)".to_owned(); 9]), &megabyte);
        assert_eq!(command.map(drop), Err("the command would take more than 8 MiB".to_owned()));
    }

    fn check(container: serde_json::Value, expected: Result<&[(&str, &str)], &str>) {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "name": "web", "namespace": "blue" },
            "spec": { "nodeName": "n1", "containers": [{ "name": "main" }] },
        }))
        .unwrap();
        let map: ConfigMap = serde_json::from_value(json!({ "data": { "k": "v", "l": "w" } })).unwrap();
        let secret: Secret = serde_json::from_value(json!({ "data": { "p": "c2VjcmV0" } })).unwrap();

        let lookup = EnvSources {
            files: BTreeMap::new(),
            config_maps: BTreeMap::from([("m".to_owned(), Some(map)), ("none".to_owned(), None)]),
            secrets: BTreeMap::from([("s".to_owned(), Some(secret))]),
            services: BTreeMap::from([("SVC".to_owned(), "10.96.0.1".to_owned())]),
            addresses: PodAddresses { host_ips: vec![], pod_ips: vec!["10.244.0.9".into()] },
            allocatable: BTreeMap::new(),
        };

        let mut document = container.clone();
        document["name"] = "main".into();
        let container_view: Container = serde_json::from_value(document).unwrap();
        let actual = environment(&pod, &container_view, &lookup);

        let mut expected_map: Result<BTreeMap<String, String>, String> = expected
            .map(|rows| rows.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect())
            .map_err(str::to_owned);
        if let Ok(map) = &mut expected_map {
            map.entry("SVC".to_owned()).or_insert_with(|| "10.96.0.1".to_owned());
        }
        assert_eq!(actual, expected_map, "{container}");
    }

    #[test]
    fn resolves_all_sources_and_later_entries_win() {
        check(json!({}), Ok(&[]));
        check(
            json!({ "env": [{ "name": "A", "value": "1" }, { "name": "B", "value": "$(A)$(SVC)" }] }),
            Ok(&[("A", "1"), ("B", "110.96.0.1")]),
        );
        check(json!({ "env": [{ "name": "SVC", "value": "mine" }] }), Ok(&[("SVC", "mine")]));

        check(
            json!({ "envFrom": [{ "prefix": "P_", "configMapRef": { "name": "m" } }], "env": [{ "name": "P_k", "value": "x" }] }),
            Ok(&[("P_k", "x"), ("P_l", "w")]),
        );
        check(json!({ "envFrom": [{ "secretRef": { "name": "s" } }] }), Ok(&[("p", "secret")]));
        check(
            json!({ "envFrom": [{ "configMapRef": { "name": "none" } }] }),
            Err("configmap \"none\" not found"),
        );
        check(json!({ "envFrom": [{ "configMapRef": { "name": "none", "optional": true } }] }), Ok(&[]));

        let key = |name: &str, key: &str| json!({ "env": [{ "name": "A", "valueFrom": { "configMapKeyRef": { "name": name, "key": key } } }] });
        check(key("m", "k"), Ok(&[("A", "v")]));
        check(key("m", "z"), Err("couldn't find key z in ConfigMap blue/m"));
        check(key("none", "k"), Err("configmap \"none\" not found"));

        let secret = |name: &str, key: &str, optional: bool| {
            let from = json!({ "secretKeyRef": { "name": name, "key": key, "optional": optional } });
            json!({ "env": [{ "name": "A", "valueFrom": from }] })
        };
        check(secret("s", "p", false), Ok(&[("A", "secret")]));
        check(secret("s", "z", false), Err("couldn't find key z in Secret blue/s"));
        check(secret("none", "p", false), Err("secret \"none\" not found"));
        check(secret("s", "z", true), Ok(&[]));

        check(
            json!({ "env": [{ "name": "A", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }] }),
            Ok(&[("A", "10.244.0.9")]),
        );
    }

    #[test]
    fn generates_service_variables() {
        let service: Service = serde_json::from_value(json!({
            "metadata": { "name": "my-web", "namespace": "blue" },
            "spec": { "clusterIP": "10.96.0.7", "ports": [{ "name": "http", "port": 80, "protocol": "TCP" }] },
        }))
        .unwrap();
        let pod: Pod = serde_json::from_value(
            json!({ "metadata": { "namespace": "blue" }, "spec": { "containers": [] } }),
        )
        .unwrap();
        let variables = services(&pod, &[std::sync::Arc::new(service)]);
        let rows: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(
            rows,
            [
                "MY_WEB_PORT=tcp://10.96.0.7:80",
                "MY_WEB_PORT_80_TCP=tcp://10.96.0.7:80",
                "MY_WEB_PORT_80_TCP_ADDR=10.96.0.7",
                "MY_WEB_PORT_80_TCP_PORT=80",
                "MY_WEB_PORT_80_TCP_PROTO=tcp",
                "MY_WEB_SERVICE_HOST=10.96.0.7",
                "MY_WEB_SERVICE_PORT=80",
                "MY_WEB_SERVICE_PORT_HTTP=80",
            ]
        );
    }
}
