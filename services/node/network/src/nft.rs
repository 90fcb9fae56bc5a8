//! Helpers for components that manage an nftables table of the `inet` family.

use std::fmt::Display;

use crate::{CommandError, run};

/// Maximum number of set elements per command, because the size of a netlink message is limited.
const ELEMENTS_PER_COMMAND: usize = 500;

/// Applies `transaction`, a script in `nft -f` syntax, atomically. An empty transaction does nothing.
pub async fn apply(transaction: &str) -> Result<(), CommandError> {
    if transaction.is_empty() {
        return Ok(());
    }
    run("nft", &["-f", "-"], Some(transaction)).await.map(drop)
}

/// Checks that the kernel would accept `transaction`, without applying it.
pub async fn check(transaction: &str) -> Result<(), CommandError> {
    run("nft", &["--check", "-f", "-"], Some(transaction)).await.map(drop)
}

/// Returns true if the chain exists. Unlike listing the table, the cost does not depend on the table's size.
pub async fn has_chain(table: &str, chain: &str) -> bool {
    check(&format!("flush chain inet {table} {chain}\n")).await.is_ok()
}

/// Removes a table if it exists.
pub async fn remove(table: &str) -> Result<(), CommandError> {
    apply(&delete_table(table)).await
}

/// Returns commands that delete the table if it exists.
pub fn delete_table(table: &str) -> String {
    format!("add table inet {table}\ndelete table inet {table}\n")
}

/// Returns commands that replace the table with an empty one, or create it.
pub fn empty_table(table: &str) -> String {
    format!("{}add table inet {table}\n", delete_table(table))
}

/// Returns commands that add or delete elements of a set or map. `verb` is `add` or `delete`.
pub fn elements(verb: &str, table: &str, set: &str, elements: &[impl Display]) -> String {
    let lists = elements.chunks(ELEMENTS_PER_COMMAND).filter_map(list);
    lists.map(|list| format!("{verb} element inet {table} {set} {list}\n")).collect::<Vec<_>>().concat()
}

/// Formats `items` as `{ a, b }`. Returns `None` if there are none, because nft has no syntax for an empty
/// list.
pub fn list(items: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{{ {} }}", items.join(", ")))
}
