//! Label and field selectors, in their query-parameter form.
//!
//! Grammar: <https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#api>.

mod parse;

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{LabelSet, steps};

/// The most requirements, and the most values of one requirement, that [`LabelSelector::may_match`] compares. Few real
/// selectors have more.
const MAX_PREFILTER_SIZE: usize = 24;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub String);

/// A label selector: a list of requirements that must all hold. An empty selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector {
    pub requirements: Vec<LabelRequirement>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LabelRequirement {
    In(String, Vec<String>),
    NotIn(String, Vec<String>),
    Exists(String),
    NotExists(String),
    GreaterThan(String, i64),
    LessThan(String, i64),
}

impl LabelSelector {
    pub fn everything() -> LabelSelector {
        LabelSelector::default()
    }
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }
    /// Builds an equality-only selector from a label map, as in `spec.selector` of a Service or
    /// ReplicationController.
    pub fn from_map<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> LabelSelector {
        let requirements = labels
            .into_iter()
            .map(|(key, value)| LabelRequirement::In(key.clone(), vec![value.clone()]))
            .collect();
        LabelSelector { requirements }
    }

    /// Reads a `metav1.LabelSelector`. An empty one matches everything. Returns `None` if `value` is not an object or has
    /// an unknown operator.
    pub fn from_json(value: &Value) -> Option<LabelSelector> {
        let value = value.as_object()?;
        let mut requirements = Vec::new();
        for (key, label_value) in value.get("matchLabels").and_then(Value::as_object).into_iter().flatten() {
            requirements.push(LabelRequirement::In(key.clone(), vec![label_value.as_str()?.to_owned()]));
        }

        for expression in value.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let key = expression.get("key")?.as_str()?.to_owned();
            let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
            let values: Vec<String> = values.filter_map(|value| value.as_str().map(str::to_owned)).collect();
            requirements.push(match expression.get("operator")?.as_str()? {
                "In" => LabelRequirement::In(key, values),
                "NotIn" => LabelRequirement::NotIn(key, values),
                "Exists" => LabelRequirement::Exists(key),
                "DoesNotExist" => LabelRequirement::NotExists(key),
                _ => return None,
            });
        }
        Some(LabelSelector { requirements })
    }

    /// Parses a selector such as `a=b,c!=d,e in (x,y),f notin (z),g,!h,i>1`.
    ///
    /// # Errors
    /// Returns upstream's message for a syntax error or an invalid label key or value.
    pub fn parse(text: &str) -> Result<LabelSelector, SelectorError> {
        parse::label_selector(text).map_err(SelectorError)
    }

    pub fn matches(&self, labels: &impl LabelSet) -> bool {
        self.requirements.iter().all(|requirement| requirement.matches(labels))
    }

    /// Returns false only if the selector does not match. The cost does not grow with the selector's size, because
    /// the requirements of a large one are assumed to hold.
    pub fn may_match(&self, labels: &impl LabelSet) -> bool {
        let mut first = self.requirements.iter().take(MAX_PREFILTER_SIZE);
        first.all(|requirement| requirement.value_count() > MAX_PREFILTER_SIZE || requirement.matches(labels))
    }
}

impl LabelRequirement {
    fn value_count(&self) -> usize {
        match self {
            LabelRequirement::In(_, values) | LabelRequirement::NotIn(_, values) => values.len(),
            _ => 0,
        }
    }

    pub fn matches(&self, labels: &impl LabelSet) -> bool {
        steps::charge(1 + self.value_count());

        let number = |key: &String| labels.label(key).and_then(|value| value.parse::<i64>().ok());
        match self {
            LabelRequirement::In(key, values) => {
                labels.label(key).is_some_and(|value| values.iter().any(|candidate| candidate == value))
            }
            // A missing label matches both `!=` and `notin`, as upstream.
            LabelRequirement::NotIn(key, values) => {
                labels.label(key).is_none_or(|value| !values.iter().any(|candidate| candidate == value))
            }
            LabelRequirement::Exists(key) => labels.label(key).is_some(),
            LabelRequirement::NotExists(key) => labels.label(key).is_none(),
            LabelRequirement::GreaterThan(key, bound) => number(key).is_some_and(|value| value > *bound),
            LabelRequirement::LessThan(key, bound) => number(key).is_some_and(|value| value < *bound),
        }
    }
}

/// A field selector such as `metadata.name=x,status.phase!=Running`. Each term is `(path, value,
/// must_equal)`, and all terms must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector {
    pub terms: Vec<(String, String, bool)>,
}

impl FieldSelector {
    /// Parses a selector such as `a=b,c==d,e!=f`. A backslash escapes `,`, `=` or another backslash in a
    /// value.
    pub fn parse(text: &str) -> Result<FieldSelector, SelectorError> {
        parse::field_selector(text).map(|terms| FieldSelector { terms }).map_err(SelectorError)
    }
    pub fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }
    /// Returns true if all terms hold. `field` returns the value at a path as text, or an empty string if it
    /// is absent.
    pub fn matches(&self, mut field: impl FnMut(&str) -> String) -> bool {
        // Reading a field parses the object, and thousands of terms can name the same field.
        let mut values: BTreeMap<&str, String> = BTreeMap::new();
        self.terms.iter().all(|(path, expected, equal)| {
            let value = values.entry(path.as_str()).or_insert_with(|| field(path));
            (*value == *expected) == *equal
        })
    }
    /// Returns the name if the selector requires `metadata.name` to equal one value.
    pub fn single_name(&self) -> Option<&str> {
        self.terms
            .iter()
            .find(|(path, _, equal)| *equal && path == "metadata.name")
            .map(|(_, value, _)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn label_selectors_select_as_documented() {
        let labels: BTreeMap<String, String> =
            [("app", "web"), ("tier", "front"), ("n", "5")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        for (text, expected) in [
            ("", Some(true)),
            ("app=web", Some(true)),
            ("app==web,tier!=back", Some(true)),
            ("app in (web, api),tier notin (back)", Some(true)),
            ("missing notin (x)", Some(true)),
            ("missing!=x", Some(true)),
            ("app", Some(true)),
            ("!app", Some(false)),
            ("!missing", Some(true)),
            ("n>4,n<6", Some(true)),
            ("n>5", Some(false)),
            ("app=api", Some(false)),
            ("example.com/app=web", Some(false)),
            ("app in (web", None),
            ("app=we b", None),
            ("=x", None),
            ("app=web,", None),
            ("n>x", None),
        ] {
            let actual = LabelSelector::parse(text).ok().map(|selector| selector.matches(&labels));
            assert_eq!(actual, expected, "{text:?}");
        }
    }

    #[test]
    fn field_selectors_compare_text() {
        let field = |path: &str| if path == "status.phase" { "Running".to_owned() } else { String::new() };
        for (text, expected) in [
            ("status.phase=Running", Some(true)),
            ("status.phase==Running,spec.nodeName=", Some(true)),
            ("status.phase!=Running", Some(false)),
            ("status.phase", None),
        ] {
            assert_eq!(FieldSelector::parse(text).ok().map(|s| s.matches(field)), expected, "{text:?}");
        }
    }

    #[test]
    fn field_selectors_read_each_field_once() {
        let mut reads = 0;
        let selector = FieldSelector::parse("a!=1,b!=1,a!=2,b!=2").unwrap();
        let is_match = selector.matches(|_| {
            reads += 1;
            String::new()
        });
        assert_eq!((is_match, reads), (true, 2));
    }

    #[test]
    fn prefilter_has_bounded_cost_and_keeps_every_match() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let many_requirements = "!a,".repeat(1000);
        let many_values: String = (0..1000).map(|index| index.to_string() + ",").collect();
        for (text, expected) in [
            ("app=web".to_owned(), true),
            ("app=db".to_owned(), false),
            (format!("app=db,{many_requirements}app"), false),
            (format!("{many_requirements}app=web"), true),
            (format!("app in ({many_values}web)"), true),
        ] {
            let selector = LabelSelector::parse(&text).unwrap();
            let before = steps::total();
            assert_eq!(selector.may_match(&labels), expected, "{text:.40}");
            assert!(steps::total() - before < 100, "{text:.40}");
        }
    }
}
