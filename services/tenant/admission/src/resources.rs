//! Parses the resource lists of quotas, limit ranges, claims and nodes.
//!
//! Not here: the totals of a pod (`api-helpers`).

use serde_json::Value;

pub(crate) type ResourceList = api_helpers::ResourceAmounts;

pub(crate) fn amounts(list: Option<&Value>) -> ResourceList {
    api_helpers::parse_amounts(list)
}
