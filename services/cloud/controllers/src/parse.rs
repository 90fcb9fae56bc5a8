//! Parses the objects of a list without holding up other clusters.

use std::sync::Arc;

use api_machinery::Object;

/// Returns the results of `parse`. It yields in between, because a list of large objects can take many seconds.
pub(crate) async fn parse_each<T>(objects: &[Arc<Object>], parse: impl Fn(&Object) -> Option<T>) -> Vec<T> {
    let mut parsed = Vec::new();
    for object in objects {
        base_fair_cpu::yield_if_overdue().await;
        parsed.extend(parse(object));
    }
    parsed
}
