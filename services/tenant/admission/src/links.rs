//! LinkProtection: lets only the link controller decide which edges the nodes dial, and where they lead visitors.
//!
//! Nodes follow these ConfigMaps at once, so it would be too late to undo an edit. A deletion grants no access, and
//! is undone.

use api_helpers::links::is_node_config_map;
use api_machinery::{Document, Status};
use async_trait::async_trait;

use crate::attributes::{AdmissionAttributes, SideWrite};
use crate::chain::AdmissionPlugin;

/// The link controller's identity. Other control loops apply what users have written, such as the manifests of add-ons.
const CONTROLLER_USER: &str = "system:apiserver";

pub(crate) struct LinkProtection;

#[async_trait]
impl AdmissionPlugin for LinkProtection {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let is_changed = attributes.is_resource("", "configmaps")
            && object.is_some_and(|map| {
                is_node_config_map(attributes.namespace, map.name())
                    && old.is_none_or(|old| old.get("data") != map.get("data"))
            });
        let is_controller = attributes.internal && attributes.user.name == CONTROLLER_USER;

        if is_changed && !is_controller {
            return Err(attributes.forbidden("it is derived from the cluster's links; change those instead"));
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use api_helpers::links::{TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP};
    use serde_json::json;

    use super::*;
    use crate::attributes::AdmissionOperation::{Create, Delete, Update};
    use crate::testing::{FakeCluster, assert_outcome, request};

    #[tokio::test]
    async fn only_the_link_controller_writes_what_nodes_read() {
        const REFUSED: &str = "change those instead";
        let cluster = FakeCluster::default();
        let controller = (CONTROLLER_USER, true);
        let user = ("ann", false);

        // Columns: the operation, the ConfigMap, the writer and whether it is internal, and the old and new data.
        for (operation, namespace, name, writer, values, expected) in [
            (Create, "kube-system", TUNNELS_CONFIG_MAP, user, [None, Some("a")], REFUSED),
            (Update, "kube-system", TARGETS_CONFIG_MAP, user, [Some("a"), Some("b")], REFUSED),
            (Update, "kube-system", TARGETS_CONFIG_MAP, user, [Some("a"), Some("a")], ""),
            (Delete, "kube-system", TARGETS_CONFIG_MAP, user, [Some("a"), None], ""),
            (Create, "kube-system", TARGETS_CONFIG_MAP, (CONTROLLER_USER, false), [None, Some("a")], REFUSED),
            (
                Create,
                "kube-system",
                TARGETS_CONFIG_MAP,
                ("roadstead:addons", true),
                [None, Some("a")],
                REFUSED,
            ),
            (Update, "kube-system", TARGETS_CONFIG_MAP, controller, [Some("a"), Some("b")], ""),
            (Create, "kube-system", "other", user, [None, Some("a")], ""),
            (Create, "default", TARGETS_CONFIG_MAP, user, [None, Some("a")], ""),
        ] {
            let mut request = request(&cluster, operation, "v1/configmaps", "", namespace, name);
            request.user.name = writer.0.to_owned();
            request.internal = writer.1;
            let [old, new] = values.map(|value| {
                Document::from_value(json!({"metadata": {"name": name}, "data": {"links.json": value?}}))
            });

            let outcome = LinkProtection.validate(&request.attributes(), new.as_ref(), old.as_ref()).await;
            assert_outcome(outcome, expected, &format!("{namespace}/{name} {writer:?} {values:?}"));
        }
    }
}
