//! Follows a ConfigMap of links, and keeps a copy for a successor that cannot reach the control plane.

use std::path::PathBuf;

use api_helpers::links::{DATA_KEY, NAMESPACE};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use node_client::watch::{EventHandler, ObjectEvent, run_watch};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// The file with the JSON of one ConfigMap, and its `resourceVersion` in the field `revision`.
#[derive(Clone)]
pub(crate) struct StoredCopy {
    name: &'static str,
    path: Option<PathBuf>,
    /// Cancelled once the file belongs to a successor.
    replaced: CancellationToken,
}

impl StoredCopy {
    pub(crate) fn new(name: &'static str, dir: Option<&PathBuf>, replaced: &CancellationToken) -> StoredCopy {
        StoredCopy { name, path: dir.map(|dir| dir.join(format!("{name}.json"))), replaced: replaced.clone() }
    }

    /// Replaces the copy, or removes it if `json` is `None`.
    pub(crate) fn store(&self, json: Option<&str>) {
        let Some(path) = self.path.as_ref().filter(|_| !self.replaced.is_cancelled()) else { return };
        let stored = json.map(|json| base_files::replace_private(path, json.as_bytes()));
        if let Some(Err(error)) = &stored {
            warn!(name = self.name, error = %base_error::chain(error), "failed to store the state of links");
        }
        // An outdated copy is worse than none: its addresses may become those of other pods.
        if !matches!(stored, Some(Ok(()))) {
            let _ = std::fs::remove_file(path);
        }
    }

    fn load<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&std::fs::read(self.path.as_ref()?).ok()?).ok()
    }

    /// Returns the ConfigMap's content, and the future that keeps it current and never ends.
    ///
    /// The content is `None` until the copy or the API has provided it. A missing ConfigMap is an empty object.
    pub(crate) fn follow<T>(
        &self,
        client: &kube::Client,
    ) -> (watch::Receiver<Option<T>>, futures::future::BoxFuture<'static, ()>)
    where
        T: PartialEq + DeserializeOwned + Send + Sync + 'static,
    {
        let (sender, receiver) = watch::channel(self.load());
        let copy = self.clone();
        let on_event: EventHandler<ConfigMap> = Box::new(move |event| copy.apply(&event, &sender));
        let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
        (receiver, Box::pin(run_watch(vec![api], Some(format!("metadata.name={}", self.name)), on_event)))
    }

    fn apply<T: PartialEq + DeserializeOwned>(
        &self,
        event: &ObjectEvent<'_, ConfigMap>,
        content: &watch::Sender<Option<T>>,
    ) {
        let (json, version) = match event {
            ObjectEvent::Applied(_, map) => (
                map.data.as_ref().and_then(|data| data.get(DATA_KEY)),
                map.metadata.resource_version.as_deref(),
            ),
            ObjectEvent::Deleted(_, map) => (None, map.metadata.resource_version.as_deref()),
            ObjectEvent::Synced(present) if !present.is_empty() => return,
            ObjectEvent::Synced(_) => (None, None),
        };
        let (value, document) = match parse::<T>(json.map_or("{}", String::as_str), version) {
            Ok((value, document)) => (Some(value), document),
            Err(error) => {
                warn!(name = self.name, error = %base_error::chain(&error), "failed to parse a ConfigMap of links");
                return;
            }
        };

        self.store(json.map(|_| document.as_str()));
        content.send_if_modified(|current| {
            let is_changed = *current != value;
            *current = value;
            is_changed
        });
    }
}

/// Adds the revision to a ConfigMap's JSON. Returns the result as a value and as text.
fn parse<T: DeserializeOwned>(json: &str, resource_version: Option<&str>) -> serde_json::Result<(T, String)> {
    let mut fields: Map<String, Value> = serde_json::from_str(json)?;
    if let Some(revision) = resource_version.and_then(|version| version.parse::<u64>().ok()) {
        fields.insert("revision".to_owned(), Value::from(revision));
    }
    let document = Value::Object(fields).to_string();
    let value = serde_json::from_str(&document)?;
    Ok((value, document))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_copy_follows_the_config_map_until_a_successor_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let replaced = CancellationToken::new();
        let copy = StoredCopy::new("numbers", Some(&dir.path().to_owned()), &replaced);
        let content = watch::Sender::new(None::<Value>);
        let key = (NAMESPACE.to_owned(), "numbers".to_owned());
        let apply = |text: &str| {
            let map = json!({"metadata": {"resourceVersion": "7"}, "data": {DATA_KEY: text}});
            let map: ConfigMap = serde_json::from_value(map).unwrap();
            copy.apply(&ObjectEvent::Applied(key.clone(), &map), &content);
        };
        let state = || (content.borrow().clone(), copy.load::<Value>());
        let first = Some(json!({"n": 1, "revision": 7}));

        apply(r#"{"n": 1}"#);
        copy.apply(&ObjectEvent::Synced(&HashSet::from([key.clone()])), &content);
        assert_eq!(state(), (first.clone(), first.clone()));
        apply("not JSON");
        assert_eq!(state(), (first.clone(), first));
        copy.apply(&ObjectEvent::Synced(&HashSet::new()), &content);
        assert_eq!(state(), (Some(json!({})), None));

        replaced.cancel();
        apply(r#"{"n": 2}"#);
        assert_eq!(state(), (Some(json!({"n": 2, "revision": 7})), None));
    }
}
