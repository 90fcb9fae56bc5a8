//! What becomes of a default role or binding that a cluster has otherwise than a new one would.
//!
//! Upstream's own are extended only (`component-helpers/auth/rbac/reconciliation`), since what they hold beyond
//! the defaults is the owner's. Those of our parts are set: an earlier version may have granted more.
//!
//! Not here: objects that are the owner's as soon as they are made; nobody renews them.

use api_machinery::Document;
use serde_json::Value;

use super::{AUTO_UPDATE, BOOTSTRAPPING};
use crate::rbac::{Rule, covers};

#[derive(Debug, Clone, PartialEq)]
pub enum Renewal {
    /// Good as it is, or its owner wants it to stay so.
    Keep,
    Update(Box<Document>),
    /// A binding for another role, which no update can change: away with it, and the default in its place.
    Replace,
}

/// Whether `wanted`, one of the default objects, is kept up to date in clusters that exist.
pub fn is_renewed(wanted: &Document) -> bool {
    wanted.annotation(AUTO_UPDATE).is_some()
}

pub fn renew(existing: &Document, wanted: &Document) -> Renewal {
    if existing.annotation(AUTO_UPDATE) == Some("false") {
        return Renewal::Keep;
    }
    if existing.get("roleRef") != wanted.get("roleRef") {
        return Renewal::Replace;
    }
    let mut renewed = existing.clone();
    for path in ["metadata.annotations", "metadata.labels"] {
        for (key, value) in wanted.get(path).and_then(Value::as_object).into_iter().flatten() {
            renewed.object_mut(path).entry(key).or_insert_with(|| value.clone());
        }
    }
    let is_upstreams = wanted.label(BOOTSTRAPPING).is_some();
    let lists: &[&str] = match wanted.get("aggregationRule") {
        // The rules are for the aggregation controller to fill in.
        Some(_) => &["aggregationRule.clusterRoleSelectors"],
        None => &["rules", "subjects"],
    };
    for path in lists {
        let (has, wants) = (existing.get_array(path), wanted.get_array(path));
        let missing = match *path {
            "rules" => missing_rules(has, wants),
            _ => wants.iter().filter(|one| !has.contains(one)).cloned().collect(),
        };
        if !is_upstreams && has != wants {
            renewed.set(path, wants);
        } else if is_upstreams && !missing.is_empty() {
            renewed.set(path, [has, &missing].concat());
        }
    }
    if wanted.get("aggregationRule").is_none() {
        renewed.remove("aggregationRule");
    }
    if renewed == *existing { Renewal::Keep } else { Renewal::Update(Box::new(renewed)) }
}

fn missing_rules(has: &[Value], wants: &[Value]) -> Vec<Value> {
    // What is no rule grants nothing.
    let rules = |all: &[Value]| -> Vec<Rule> {
        all.iter().filter_map(|rule| serde_json::from_value(rule.clone()).ok()).collect()
    };
    let missing = covers(rules(has).iter(), &rules(wants));
    missing.iter().filter_map(|rule| serde_json::to_value(rule).ok()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_differs_is_brought_up_to_date() {
        let read = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
        let list = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]});
        let both = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]});
        let other = json!({"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]});
        let (ann, bob) = (json!({"kind": "User", "name": "ann"}), json!({"kind": "User", "name": "bob"}));
        let (one, two) =
            (json!({"kind": "ClusterRole", "name": "a"}), json!({"kind": "ClusterRole", "name": "b"}));
        let selects = |name: &str| json!({"clusterRoleSelectors": [{"matchLabels": {"to": name}}]});
        let rows = [
            (
                "as it should be",
                json!({"rules": [read]}),
                json!({"rules": [read]}),
                json!("keep"),
                json!("keep"),
            ),
            (
                "too little",
                json!({"rules": [read]}),
                json!({"rules": [both]}),
                json!({"rules": [read, list]}),
                json!({"rules": [both]}),
            ),
            (
                "too much",
                json!({"rules": [both, other]}),
                json!({"rules": [read]}),
                json!("keep"),
                json!({"rules": [read]}),
            ),
            (
                "nothing",
                json!({}),
                json!({"rules": [read]}),
                json!({"rules": [read]}),
                json!({"rules": [read]}),
            ),
            (
                "aggregated rules belong to the controller",
                json!({"rules": [other], "aggregationRule": selects("x")}),
                json!({"rules": [read], "aggregationRule": selects("x")}),
                json!("keep"),
                json!("keep"),
            ),
            (
                "not yet aggregated",
                json!({"rules": [other]}),
                json!({"aggregationRule": selects("x")}),
                json!({"rules": [other], "aggregationRule": selects("x")}),
                json!({"rules": [other], "aggregationRule": selects("x")}),
            ),
            (
                "no longer aggregated",
                json!({"rules": [read], "aggregationRule": selects("x")}),
                json!({"rules": [read]}),
                json!({"rules": [read]}),
                json!({"rules": [read]}),
            ),
            (
                "a subject more",
                json!({"roleRef": one, "subjects": [ann, bob]}),
                json!({"roleRef": one, "subjects": [ann]}),
                json!("keep"),
                json!({"roleRef": one, "subjects": [ann]}),
            ),
            (
                "another subject",
                json!({"roleRef": one, "subjects": [bob]}),
                json!({"roleRef": one, "subjects": [ann]}),
                json!({"roleRef": one, "subjects": [bob, ann]}),
                json!({"roleRef": one, "subjects": [ann]}),
            ),
            (
                "another role",
                json!({"roleRef": two}),
                json!({"roleRef": one}),
                json!("replace"),
                json!("replace"),
            ),
        ];
        for (what, existing, wanted, upstreams, ours) in rows {
            for (label, expected) in [(Some("rbac-defaults"), upstreams), (None, ours)] {
                let with = |mut value: Value, update: &str| {
                    value["metadata"] = json!({"name": "x", "annotations": {AUTO_UPDATE: update}});
                    if let Some(label) = label {
                        value["metadata"]["labels"] = json!({BOOTSTRAPPING: label});
                    }
                    Document::from_value(value).expect("an object")
                };
                let wanted = with(wanted.clone(), "true");
                let expected = match expected.as_str() {
                    Some("keep") => Renewal::Keep,
                    Some(_) => Renewal::Replace,
                    None => Renewal::Update(Box::new(with(expected, "true"))),
                };
                assert_eq!(renew(&with(existing.clone(), "true"), &wanted), expected, "{what}, {label:?}");
                let kept = renew(&with(existing.clone(), "false"), &wanted);
                assert_eq!(kept, Renewal::Keep, "{what}: autoupdate is false");
            }
        }
    }
}
