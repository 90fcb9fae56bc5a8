//! Generates the data tables of `api-kinds`, `api-wire` and `api-schema`.
//!
//! It joins five sources: OpenAPI documents (JSON names, types, required fields, defaults, list types, merge
//! keys, enums), discovery documents (resources, verbs, names), upstream's `generated.proto` files (field numbers),
//! the Go types next to them (pointers, names) and the source of the `k8s-openapi` crate (descriptions). The
//! output is text, so that git can show diffs.
//!
//! ```text
//! cargo run -p tablegen -- --openapi DIR --discovery DIR --protos KUBERNETES/staging/src/k8s.io
//! ```
//! Start reading at [`messages`] for the join.
//!
//! Not here: reading the tables (`api-kinds`), and the semantics of any kind. No shipped crate depends on
//! this one.

mod docs;
mod go_types;
mod messages;
mod openapi;
mod proto;
mod resources;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Parser;

#[derive(Parser)]
struct TablegenArgs {
    /// Directory with OpenAPI v3 documents as served by an API server, one file per group version.
    #[arg(long)]
    openapi: PathBuf,
    /// Directory with discovery documents: `apis.json`, `api__v1.json`, `apis__GROUP__VERSION.json`.
    #[arg(long)]
    discovery: PathBuf,
    /// `staging/src/k8s.io` of a Kubernetes source tree of the same version.
    #[arg(long)]
    protos: PathBuf,
    /// `services/api` of this repository.
    #[arg(long, default_value = "services/api")]
    out: PathBuf,
}

fn main() -> Result<()> {
    let args = TablegenArgs::parse();
    let schemas = openapi::read(&args.openapi)?;
    let enums = openapi::enums_table(&schemas)?;
    let protos = proto::read(&args.protos)?;
    let joined = messages::join(&schemas, &protos);
    for line in &joined.warnings {
        eprintln!("{line}");
    }
    let resources = resources::render_table(&args.discovery, &joined)?;
    let (descriptions, missing) = docs::render_table(&joined)?;
    eprintln!("{missing} descriptions missing");

    let go = go_types::read(&args.protos)?;
    let has_field = |message: &str, field: &str| joined.has_field(message, field);

    let kinds = args.out.join("kinds/data");
    write(&kinds.join("messages.txt"), joined.text().as_bytes())?;
    write(&kinds.join("resources.txt"), resources.as_bytes())?;
    write(&kinds.join("optional.txt"), go.optional_fields_table(has_field).as_bytes())?;
    write(&kinds.join("nulls.txt"), go.null_fields_table(has_field).as_bytes())?;
    write(&kinds.join("named.txt"), go.named_types_table(has_field).as_bytes())?;
    write(&args.out.join("schema/data/enums.txt"), enums.as_bytes())?;
    write(&args.out.join("schema/data/descriptions.txt.gz"), &docs::compress(&descriptions)?)
}

fn write(path: &std::path::Path, bytes: &[u8]) -> Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("failed to create {}", parent.display()))?;
    }
    std::fs::write(path, bytes).with_context(|| format!("failed to write {}", path.display()))
}
