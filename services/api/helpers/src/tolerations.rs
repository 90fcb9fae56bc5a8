//! Matches tolerations against the taints of nodes and devices.
//!
//! Upstream: `ToleratesTaint` in `k8s.io/api/core/v1/toleration.go`.

use api_machinery::steps;
use k8s_openapi::api::core::v1::{Taint, Toleration};
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceToleration};
use serde_json::Value;

/// A borrowed taint. An absent field is empty.
#[derive(Debug, Clone, Copy)]
pub struct TaintView<'a> {
    pub key: &'a str,
    pub value: &'a str,
    pub effect: &'a str,
}

/// A borrowed toleration. An absent field is empty.
#[derive(Debug, Clone, Copy)]
pub struct TolerationView<'a> {
    pub key: &'a str,
    pub operator: &'a str,
    pub value: &'a str,
    pub effect: &'a str,
}

/// Returns true if the toleration matches the taint. Each can be JSON or a `k8s-openapi` type.
///
/// An empty key or effect in the toleration matches any. The default operator is `Equal`. `Lt` and `Gt` match
/// if the taint's value is less or greater than the toleration's. `tolerationSeconds` is ignored.
pub fn tolerates<'a>(toleration: impl Into<TolerationView<'a>>, taint: impl Into<TaintView<'a>>) -> bool {
    steps::charge(1);

    let toleration = toleration.into();
    let taint = taint.into();
    let numbers = || parse_canonical_integer(taint.value).zip(parse_canonical_integer(toleration.value));
    (toleration.effect.is_empty() || toleration.effect == taint.effect)
        && (toleration.key.is_empty() || toleration.key == taint.key)
        && match toleration.operator {
            "Exists" => true,
            "" | "Equal" => toleration.value == taint.value,
            "Lt" => numbers().is_some_and(|(value, bound)| value < bound),
            "Gt" => numbers().is_some_and(|(value, bound)| value > bound),
            _ => false,
        }
}

/// Parses a decimal integer that has no plus sign and no leading zeros.
fn parse_canonical_integer(text: &str) -> Option<i64> {
    let is_canonical = text == "0" || !text.trim_start_matches('-').starts_with(['+', '0']);
    text.parse().ok().filter(|_| is_canonical)
}

impl<'a> From<&'a Value> for TaintView<'a> {
    fn from(taint: &'a Value) -> Self {
        let [key, value, effect] =
            ["key", "value", "effect"].map(|name| taint[name].as_str().unwrap_or_default());
        TaintView { key, value, effect }
    }
}

impl<'a> From<&'a Value> for TolerationView<'a> {
    fn from(toleration: &'a Value) -> Self {
        let [key, operator, value, effect] =
            ["key", "operator", "value", "effect"].map(|name| toleration[name].as_str().unwrap_or_default());
        TolerationView { key, operator, value, effect }
    }
}

/// Implements the conversions for a pair of types. Nodes and devices have separate types with equal fields.
macro_rules! typed_views {
    ($taint:ty, $toleration:ty) => {
        impl<'a> From<&'a $taint> for TaintView<'a> {
            #[inline]
            fn from(taint: &'a $taint) -> Self {
                let value = taint.value.as_deref().unwrap_or_default();
                TaintView { key: &taint.key, value, effect: &taint.effect }
            }
        }

        impl<'a> From<&'a $toleration> for TolerationView<'a> {
            #[inline]
            fn from(toleration: &'a $toleration) -> Self {
                TolerationView {
                    key: toleration.key.as_deref().unwrap_or_default(),
                    operator: toleration.operator.as_deref().unwrap_or_default(),
                    value: toleration.value.as_deref().unwrap_or_default(),
                    effect: toleration.effect.as_deref().unwrap_or_default(),
                }
            }
        }
    };
}

typed_views!(Taint, Toleration);
typed_views!(DeviceTaint, DeviceToleration);

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn all_forms_match_by_effect_key_and_value() {
        let taint = json!({"key": "gpu", "value": "5", "effect": "NoSchedule"});
        let node_taint: Taint = from_value(taint.clone()).unwrap();
        let device_taint: DeviceTaint = from_value(taint.clone()).unwrap();

        for (toleration, expected) in [
            (json!({}), false),
            (json!({"operator": "Exists"}), true),
            (json!({"operator": "Exists", "effect": "NoSchedule"}), true),
            (json!({"operator": "Exists", "effect": "NoExecute"}), false),
            (json!({"key": "gpu", "operator": "Exists"}), true),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"key": "gpu", "value": "5"}), true),
            (json!({"key": "gpu", "operator": "Equal", "value": "6"}), false),
            (json!({"operator": "Equal", "value": "5"}), true),
            (json!({"key": "gpu", "operator": "Unknown", "value": "5"}), false),
            (json!({"key": "gpu", "operator": "Lt", "value": "7"}), true),
            (json!({"key": "gpu", "operator": "Lt", "value": "5"}), false),
            (json!({"key": "gpu", "operator": "Lt", "value": "07"}), false),
            (json!({"key": "gpu", "operator": "Gt", "value": "0"}), true),
            (json!({"key": "gpu", "operator": "Gt", "value": "-1"}), true),
            (json!({"key": "gpu", "operator": "Gt", "value": "x"}), false),
        ] {
            let node: Toleration = from_value(toleration.clone()).unwrap();
            let device: DeviceToleration = from_value(toleration.clone()).unwrap();
            let actual = [
                tolerates(&toleration, &taint),
                tolerates(&node, &node_taint),
                tolerates(&device, &device_taint),
            ];
            assert_eq!(actual, [expected; 3], "{toleration}");
        }
    }
}
