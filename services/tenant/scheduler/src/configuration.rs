//! Reads the KubeSchedulerConfiguration from a ConfigMap.

use std::collections::BTreeMap;

use api_machinery::Object;
use api_scheduling::SchedulerConfiguration;
use api_wire::yaml;

/// Maximum configuration size, because its lists are scanned for every node. A configuration that spells out
/// all defaults is 3 KiB.
const MAX_BYTES: usize = 64 * 1024;

/// Parses the ConfigMap's only entry. Any key is accepted, because `kubectl create configmap --from-file`
/// uses the file name.
pub(crate) fn read(map: &Object) -> Result<SchedulerConfiguration, String> {
    let data = map.field("data").unwrap_or_default();
    let data: BTreeMap<String, String> = serde_json::from_value(data).unwrap_or_default();
    let (Some(text), 1) = (data.values().next(), data.len()) else {
        return Err(format!("expected one entry with a KubeSchedulerConfiguration, found {}", data.len()));
    };
    if text.len() > MAX_BYTES {
        return Err(format!(
            "the configuration is {} bytes, which exceeds the limit of {MAX_BYTES} bytes",
            text.len()
        ));
    }
    let document = yaml::read(text.as_bytes()).map_err(|error| error.to_string())?.value;
    SchedulerConfiguration::read(&document).map_err(|errors| errors.join("; "))
}
