//! Fuzzes the parsing and matching of label and field selectors.

use std::collections::BTreeMap;

use api_machinery::{FieldSelector, LabelSelector};

pub(super) const SEEDS: &[&str] = &[
    "a=b,c!=d,e in (x,y),f notin (z),!g,example.com/h,i>1,j<2",
    "metadata.name=a,status.phase!=b\\,c,spec.x==",
];

pub(super) fn run(text: &str) {
    let labels = BTreeMap::from([("a".to_owned(), "1".to_owned()), ("app".to_owned(), "web".to_owned())]);
    if let Ok(selector) = LabelSelector::parse(text) {
        let _ = selector.matches(&labels);
    }
    if let Ok(selector) = FieldSelector::parse(text) {
        let _ = selector.matches(|path| path.to_owned());
        let _ = selector.single_name();
    }
}
