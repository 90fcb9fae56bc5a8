//! The KubeSchedulerConfiguration in a ConfigMap.

use std::collections::BTreeMap;

use api_machinery::Object;
use api_placement::Configuration;
use api_wire::yaml;

/// Lists in it are gone through for every node; a configuration that spells out all defaults has 3 KiB.
const MAX_BYTES: usize = 64 * 1024;

/// Under whatever key: `kubectl create configmap --from-file` takes the file's name.
pub(crate) fn read(map: &Object) -> Result<Configuration, String> {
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
    Configuration::read(&document).map_err(|errors| errors.join("; "))
}
