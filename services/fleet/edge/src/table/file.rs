//! The saved table: a `LinkSite`, and then each cluster's `ClusterLinkRoutes`, each preceded by its length.

use std::io;
use std::path::Path;

use fleet_rpc::{ClusterLinkRoutes, LinkSite, LinkUpdate};
use prost::Message;

use crate::EdgeError;
use crate::table::Table;

/// Returns the saved table as one update, or `None` if the file is missing or corrupt.
pub(crate) fn load(path: &Path) -> Result<Option<LinkUpdate>, EdgeError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(EdgeError::Read { path: path.to_owned(), source }),
    };
    let decoded = decode(&bytes).inspect_err(|error| {
        tracing::error!(
            file = %path.display(),
            error = %base_error::chain(error),
            "failed to parse the saved link table; waiting for the manager's table"
        );
    });
    Ok(decoded.ok())
}

fn decode(mut bytes: &[u8]) -> Result<LinkUpdate, prost::DecodeError> {
    let site = LinkSite::decode_length_delimited(&mut bytes)?;
    let mut update = LinkUpdate { site: Some(site), complete: true, ..LinkUpdate::default() };
    while !bytes.is_empty() {
        update.clusters.push(ClusterLinkRoutes::decode_length_delimited(&mut bytes)?);
    }
    Ok(update)
}

/// Replaces the file. It blocks.
pub(crate) fn save(path: &Path, table: &Table) -> io::Result<()> {
    let site = table.site.as_ref().map(|site| site.settings.clone()).unwrap_or_default();
    let mut bytes = site.encode_length_delimited_to_vec();
    for routes in table.clusters.values() {
        prost::encode_length_delimiter(routes.encoded.len(), &mut bytes).map_err(io::Error::other)?;
        bytes.extend_from_slice(&routes.encoded);
    }
    base_files::replace_private(path, &bytes)
}
