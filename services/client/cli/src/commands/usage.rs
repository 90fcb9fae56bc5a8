//! Prints the result of `roadstead cluster usage`.

use anyhow::Result;
use fleet_model::usage::{ClientUsage, ClusterUsage};

use crate::args::OutputFormat;
use crate::output::{
    TableColumns, format_bytes, format_duration, print, print_line, print_list, print_stderr,
};

const RESOURCE_COLUMNS: TableColumns<[String; 3]> =
    TableColumns { names: &["RESOURCE", "USED", "LIMIT"], optional: &[], row: |cells| cells.to_vec() };

const CLIENT_COLUMNS: TableColumns<ClientUsage> = TableColumns {
    names: &["USER", "REQUESTS", "REJECTED", "TIME", "SENT", "WATCHES", "USER-AGENT"],
    optional: &["USER-AGENT", "WATCHES", "SENT"],
    row: |client| {
        vec![
            client.user.clone(),
            client.requests.to_string(),
            client.rejected_requests.to_string(),
            format!("{}ms", client.duration_ms),
            format_bytes(client.response_bytes),
            client.open_watches.to_string(),
            client.user_agent.clone(),
        ]
    },
};

pub(super) fn print_usage(output: OutputFormat, usage: &ClusterUsage) -> Result<()> {
    let memory = usage.memory;
    let storage = usage.storage;
    let size = |name: &str, used: u64, limit: Option<u64>| {
        [name.to_owned(), format_bytes(used), limit.map_or_else(|| "-".to_owned(), format_bytes)]
    };
    let quota_keys = storage.quota_keys.map_or_else(|| "-".to_owned(), |keys| keys.to_string());
    let mut rows = vec![
        size("memory", memory.used_bytes, memory.budget_bytes),
        size("storage", storage.used_bytes, storage.quota_bytes),
        ["objects".to_owned(), storage.used_keys.to_string(), quota_keys],
        ["Busy time".to_owned(), format_duration(usage.cpu_seconds.round() as u64), "-".to_owned()],
    ];
    rows.extend(usage.limits.iter().map(|(name, value)| {
        let (name, limit) = match (name.strip_suffix("_bytes"), name.strip_suffix("_seconds")) {
            (Some(name), _) => (format!("{name}_size"), format_bytes(*value)),
            (_, Some(name)) => (name.to_owned(), format_duration(*value)),
            _ => (name.clone(), value.to_string()),
        };
        [name.replace('_', " "), "-".to_owned(), limit]
    }));

    print(output, usage, &rows, &RESOURCE_COLUMNS)?;
    if output.is_table() && !usage.clients.is_empty() {
        print_line(&format!("\nClients in the last {}:", format_duration(usage.window_seconds)))?;
        print_list(output, &usage.clients, &CLIENT_COLUMNS)?;
    }
    if usage.missing_replicas > 0 {
        print_stderr(&format!("warning: replicas that did not respond: {}", usage.missing_replicas));
    }
    Ok(())
}
