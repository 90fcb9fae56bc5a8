//! Decodes each object of a list or a watch by itself.
//!
//! The API server accepts objects that our types do not, such as one with a time at the end of the year 9999. One of
//! them would fail the whole list, and stop the controller for all namespaces. kube's `DeserializeGuard` does not help,
//! because it still decodes all metadata, including the times in `managedFields`.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// An object from a watch, which is known by its name even if it cannot be decoded.
#[derive(Debug, Clone)]
pub(crate) struct Watched<K> {
    identity: ObjectMeta,
    pub object: Option<K>,
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Watched<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let field = |name: &str| value["metadata"][name].as_str().map(str::to_owned);
        let identity = ObjectMeta {
            namespace: field("namespace"),
            name: field("name"),
            uid: field("uid"),
            resource_version: field("resourceVersion"),
            ..ObjectMeta::default()
        };
        Ok(Watched { identity, object: serde_json::from_value(value).ok() })
    }
}

impl<K: Resource> Resource for Watched<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic)
    }
    fn group(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic)
    }
    fn version(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic)
    }
    fn plural(dynamic: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic)
    }
    fn meta(&self) -> &ObjectMeta {
        &self.identity
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt;
    use serde_json::json;

    use super::*;
    use crate::api::Cluster;

    #[test]
    fn an_invalid_object_does_not_fail_the_list() {
        let list = json!([
            {"metadata": {"name": "metadata", "managedFields": [{"time": "9999-12-31T23:59:59Z"}]}},
            {"metadata": {"name": "spec"}, "spec": {"paused": 1}},
            {"metadata": {"name": "valid"}},
        ]);
        let list: Vec<Watched<Cluster>> = serde_json::from_value(list).unwrap();
        let actual: Vec<String> =
            list.iter().map(|item| format!("{} {}", item.name_any(), item.object.is_some())).collect();
        assert_eq!(actual, ["metadata false", "spec false", "valid true"]);
    }
}
