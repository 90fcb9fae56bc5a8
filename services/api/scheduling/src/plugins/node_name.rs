//! NodeName: a pod with `spec.nodeName` fits only on that node.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodename/node_name.go`.

use crate::model::NodeInfo;
use crate::plugins::{FilterRejection, FilterResult, PluginContext};

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    if context.pod.node.is_empty() || context.pod.node == node.name {
        return Ok(());
    }
    Err(FilterRejection::unresolvable("node(s) didn't match the requested node name"))
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::rejection_text;
    use serde_json::json;

    #[test]
    fn only_the_named_node_fits() {
        for (name, expected) in
            [("", ""), ("a", ""), ("b", "NodeName: node(s) didn't match the requested node name!")]
        {
            assert_eq!(
                rejection_text(&pod("p", json!({"nodeName": name})), &node("a", json!({}))),
                expected,
                "{name}"
            );
        }
    }
}
