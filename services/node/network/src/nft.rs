//! What all who keep an nftables table (`inet`) have in common.

use std::fmt::Display;

use crate::{CommandError, run};

/// Elements per command, since a netlink message has an end.
const ELEMENTS_PER_COMMAND: usize = 500;

/// Makes all of `transaction`, or nothing.
pub async fn apply(transaction: &str) -> Result<(), CommandError> {
    if transaction.is_empty() {
        return Ok(());
    }
    run("nft", &["-f", "-"], Some(transaction)).await.map(drop)
}

/// Asks the kernel whether it would take `transaction`.
pub async fn check(transaction: &str) -> Result<(), CommandError> {
    run("nft", &["--check", "-f", "-"], Some(transaction)).await.map(drop)
}

/// Whether the chain exists. Unlike a listing, this costs the same however large the table is.
pub async fn has_chain(table: &str, chain: &str) -> bool {
    check(&format!("flush chain inet {table} {chain}\n")).await.is_ok()
}

/// Removes a table, there or not.
pub async fn remove(table: &str) -> Result<(), CommandError> {
    apply(&no_table(table)).await
}

/// Commands after which there is no such table.
pub fn no_table(table: &str) -> String {
    format!("add table inet {table}\ndelete table inet {table}\n")
}

/// Commands after which the table is there and empty.
pub fn empty_table(table: &str) -> String {
    format!("{}add table inet {table}\n", no_table(table))
}

/// Commands that `add` or `delete` elements of a set or map.
pub fn elements(verb: &str, table: &str, set: &str, elements: &[impl Display]) -> String {
    let lists = elements.chunks(ELEMENTS_PER_COMMAND).filter_map(list);
    lists.map(|list| format!("{verb} element inet {table} {set} {list}\n")).collect::<Vec<_>>().concat()
}

/// `{ a, b }`; `None` for nothing, which nft cannot write.
pub fn list(items: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{{ {} }}", items.join(", ")))
}
