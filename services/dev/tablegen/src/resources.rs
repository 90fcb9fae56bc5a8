//! Builds the resource table from discovery documents.

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::messages::MessageTable;

/// Storage versions of resources that are served in several versions: the version in upstream's
/// `storageVersionHash`, or a newer one with the same shape. All other resources are stored in the first
/// version that discovery lists.
const STORAGE_VERSIONS: [(&str, &str, &str); 2] =
    [("events.k8s.io", "events", "/v1"), ("autoscaling", "horizontalpodautoscalers", "autoscaling/v2")];

/// The version that upstream uses for `storageVersionHash`, where it differs from our storage version.
const HASHED_VERSIONS: [(&str, &str); 7] = [
    ("clustertrustbundles", "certificates.k8s.io/v1beta1"),
    ("podcertificaterequests", "certificates.k8s.io/v1beta1"),
    ("devicetaintrules", "resource.k8s.io/v1beta2"),
    ("storageversionmigrations", "storagemigration.k8s.io/v1beta1"),
    ("mutatingadmissionpolicies", "admissionregistration.k8s.io/v1beta1"),
    ("mutatingadmissionpolicybindings", "admissionregistration.k8s.io/v1beta1"),
    ("customresourcedefinitions", "apiextensions.k8s.io/v1beta1"),
];

/// Upstream serves only stable versions by default. Others must be enabled with `--runtime-config`.
fn is_served(version: &str) -> bool {
    !version.contains("alpha") && !version.contains("beta")
}

/// Returns the table of resources that are served by default, even if the source server had more enabled.
pub fn render_table(dir: &Path, joined: &MessageTable) -> Result<String> {
    let mut out = String::from(
        "# Written by services/dev/tablegen. PLURAL KIND GROUP/VERSION MESSAGE n|c key=value..., then subresources: NAME KIND GROUP/VERSION VERBS.\n",
    );

    let groups = read(&dir.join("apis.json"))?;
    let mut versions: Vec<(String, String)> = vec![(String::new(), "v1".to_owned())];
    for group in groups["groups"].as_array().context("apis.json has no groups")? {
        for version in group["versions"].as_array().context("a group has no versions")? {
            let name = str_of(version, "version")?;
            if is_served(&name) {
                versions.push((str_of(group, "name")?, name));
            }
        }
    }

    let mut stored: Vec<(String, String, String)> = Vec::new();
    for (group, version) in &versions {
        let file = match group.as_str() {
            "" => "api__v1.json".to_owned(),
            group => format!("apis__{group}__{version}.json"),
        };
        let list = read(&dir.join(file))?;
        let resources = list["resources"].as_array().context("no resources")?;

        for resource in
            resources.iter().filter(|entry| !entry["name"].as_str().unwrap_or_default().contains('/'))
        {
            let name = str_of(resource, "name")?;
            let kind = str_of(resource, "kind")?;
            let gvk = format!("{group}/{version}/{kind}");
            let Some(message) = joined.message_for_kind(&gvk) else { bail!("no message for {gvk}") };
            let scope = if resource["namespaced"] == true { "n" } else { "c" };
            out.push_str(&format!("{name} {kind} {group}/{version} {message} {scope}"));

            let mut add_property = |key: &str, value: &str| {
                if !value.is_empty() {
                    out.push_str(&format!(" {key}={value}"));
                }
            };
            add_property("singular", &str_of(resource, "singularName")?);
            add_property("verbs", &comma_separated(&resource["verbs"]));
            add_property("short", &comma_separated(&resource["shortNames"]));
            add_property("categories", &comma_separated(&resource["categories"]));

            let explicit = STORAGE_VERSIONS.iter().find(|(g, r, _)| g == group && *r == name);
            let first_listed = stored.iter().find(|(g, r, _)| g == group && *r == name);
            let group_version = explicit
                .map(|(_, _, group_version)| (*group_version).to_owned())
                .or_else(|| first_listed.map(|(_, _, group_version)| group_version.clone()))
                .unwrap_or_else(|| format!("{group}/{version}"));
            stored.push((group.clone(), name.clone(), group_version.clone()));
            if group_version != format!("{group}/{version}") {
                add_property("storage", &group_version);
            }

            if resource["storageVersionHash"].is_string() {
                let alternative = HASHED_VERSIONS
                    .iter()
                    .find(|(hashed, _)| *hashed == name)
                    .map(|(_, group_version)| *group_version);
                add_property("hash", alternative.unwrap_or(&group_version));
            }
            out.push('\n');

            for sub in resources {
                let full = str_of(sub, "name")?;
                let Some((_, short)) = full.split_once('/').filter(|(parent, _)| *parent == name) else {
                    continue;
                };
                let field_or =
                    |key: &str, alternative: &str| sub[key].as_str().unwrap_or(alternative).to_owned();

                // A subresource with its own version also has its own group. A missing group then means the
                // core group.
                let group_version = match sub["version"].as_str() {
                    Some(version) => format!("{}/{version}", field_or("group", "")),
                    None => format!("{group}/{version}"),
                };
                out.push_str(&format!(
                    " {short} {} {group_version} {}\n",
                    str_of(sub, "kind")?,
                    comma_separated(&sub["verbs"])
                ));
            }
        }
    }

    Ok(out)
}

fn read(path: &Path) -> Result<Value> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("failed to parse {}", path.display()))
}

fn str_of(value: &Value, key: &str) -> Result<String> {
    value[key].as_str().map(str::to_owned).with_context(|| format!("no {key} in {value}"))
}

fn comma_separated(list: &Value) -> String {
    let tokens: Vec<&str> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    tokens.join(",")
}
