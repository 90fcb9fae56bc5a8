//! Decides which organization and which cluster a command applies to, and stores the default cluster.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use base_ids::{ClusterId, Slug};
use client_rest::ManagerClient;
use fleet_model::{Cluster, ClusterRef, Identity};
use serde::{Deserialize, Serialize};

use super::contexts;
use crate::args::{ClusterSelection, DefaultUse, OrgArgs};
use crate::exit::CliError;
use crate::output::print_stderr;

/// The organization that `up` creates. It is the default if neither the options nor the credential name one.
const DEFAULT_ORG: &str = "demo";

/// A client for one fleet, with its defaults.
pub(super) struct FleetSession {
    pub(super) client: ManagerClient,
    /// The session's organization, if the user belongs to exactly one.
    pub(super) organization: Option<Slug>,
    /// True if the credential is from `--token-file`, so that only the manager knows its organization.
    pub(super) has_token_file: bool,
    /// `None` if the fleet is given only by `--server`.
    pub(super) default_store: Option<DefaultStore>,
}

/// The place of the default cluster.
pub(super) enum DefaultStore {
    /// The stored session with this name.
    Context(String),
    /// A file in the data directory of `up` or of a manager.
    File(PathBuf),
}

/// The default cluster. Commands use its ID, so a new cluster with the same name never takes its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultCluster {
    pub organization: Slug,
    pub id: ClusterId,
    pub name: Slug,
}

impl From<&Cluster> for DefaultCluster {
    fn from(cluster: &Cluster) -> DefaultCluster {
        DefaultCluster {
            organization: cluster.organization.clone(),
            id: cluster.id,
            name: cluster.name.clone(),
        }
    }
}

/// The cluster that a command applies to. It is displayed as the user knows it.
#[derive(Debug)]
pub(super) struct TargetCluster {
    pub(super) org: Slug,
    pub(super) cluster: ClusterRef,
    /// The cluster's name if it is the default, and was not named.
    pub(super) default_name: Option<Slug>,
}

impl TargetCluster {
    pub(super) fn named(org: Slug, cluster: ClusterRef) -> TargetCluster {
        TargetCluster { org, cluster, default_name: None }
    }
}

impl fmt::Display for TargetCluster {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.default_name {
            Some(name) => name.fmt(formatter),
            None => self.cluster.fmt(formatter),
        }
    }
}

impl FleetSession {
    /// Returns the organization that a command applies to. The default cluster has no part in this, because a
    /// deletion by name must not depend on it.
    pub(super) async fn org(&self, org_args: &OrgArgs) -> Result<Slug> {
        let org = match &org_args.org {
            Some(org) => Some(org.clone()),
            None if self.has_token_file => sole_organization(&self.client.identity().await?),
            None => self.organization.clone(),
        };
        match org {
            Some(org) => Ok(org),
            None => DEFAULT_ORG.parse().context("invalid default organization"),
        }
    }

    /// Returns the cluster that the command line names, or else the default.
    pub(super) async fn cluster(&self, selection: &ClusterSelection) -> Result<TargetCluster> {
        if let Some(cluster) = &selection.cluster {
            return Ok(TargetCluster::named(self.org(&selection.org_args).await?, cluster.clone()));
        }
        let stored = usable_default(self.default_cluster()?, selection)?;

        // The name is shown before a change, so it must be the present one.
        let name = match self.client.cluster(&stored.organization, stored.id).await {
            Err(error) if error.is_not_found() => bail!(CliError::NotFound(format!(
                "the default cluster {} was deleted, or you can no longer see it; choose another with `roadstead \
                 cluster connect NAME`",
                stored.name
            ))),
            cluster => cluster?.name,
        };
        if selection.default_use == DefaultUse::Announced {
            print_stderr(&format!("Using the default cluster {name} of {}.", stored.organization));
        }
        Ok(TargetCluster { org: stored.organization, cluster: stored.id.into(), default_name: Some(name) })
    }

    pub(super) fn default_cluster(&self) -> Result<Option<DefaultCluster>> {
        match &self.default_store {
            None => Ok(None),
            Some(DefaultStore::Context(name)) => {
                Ok(contexts::load(Some(name))?.and_then(|login| login.cluster))
            }
            Some(DefaultStore::File(path)) => {
                let Some(text) = base_files::read_text(path)? else { return Ok(None) };
                serde_json::from_str(&text)
                    .with_context(|| format!("{} is damaged; delete it", path.display()))
            }
        }
    }

    /// Sets or clears the default cluster.
    ///
    /// # Errors
    /// Fails if there is no place to store it.
    pub(super) fn set_default_cluster(&self, cluster: Option<DefaultCluster>) -> Result<()> {
        match &self.default_store {
            None => bail!(CliError::Usage(
                "a default cluster needs a stored session; sign in with `roadstead login URL`".to_owned()
            )),
            Some(DefaultStore::Context(name)) => contexts::set_cluster(name, cluster),
            Some(DefaultStore::File(path)) => base_files::write_private(path, &serde_json::to_vec(&cluster)?),
        }
    }
}

/// Returns the stored default if it may stand in for the cluster that `selection` does not name.
fn usable_default(
    stored: Option<DefaultCluster>,
    selection: &ClusterSelection,
) -> Result<DefaultCluster, CliError> {
    let Some(stored) = stored.filter(|_| selection.default_use != DefaultUse::Never) else {
        let message = "no cluster is given; pass --cluster NAME, or set a default with `roadstead cluster connect NAME`";
        return Err(CliError::Usage(message.to_owned()));
    };
    match &selection.org_args.org {
        Some(org) if *org != stored.organization => Err(CliError::Usage(format!(
            "the default cluster {} belongs to {}, not to {org}; pass --cluster NAME",
            stored.name, stored.organization
        ))),
        _ => Ok(stored),
    }
}

/// Returns the caller's organization, if the caller belongs to exactly one.
pub(super) fn sole_organization(identity: &Identity) -> Option<Slug> {
    match identity.memberships.as_slice() {
        [membership] => Some(membership.organization.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_applies_only_within_its_organization() {
        let shop = DefaultCluster {
            organization: "acme".parse().unwrap(),
            id: ClusterId::generate(),
            name: "shop".parse().unwrap(),
        };
        for (stored, org, default_use, is_used) in [
            (Some(&shop), None, DefaultUse::Silent, true),
            (Some(&shop), Some("acme"), DefaultUse::Announced, true),
            (Some(&shop), Some("globex"), DefaultUse::Silent, false),
            (Some(&shop), None, DefaultUse::Never, false),
            (None, None, DefaultUse::Silent, false),
        ] {
            let org_args = OrgArgs { org: org.map(|name| name.parse().unwrap()) };
            let selection = ClusterSelection { cluster: None, org_args, default_use };
            assert_eq!(usable_default(stored.cloned(), &selection).is_ok(), is_used, "{selection:?}");
        }
    }
}
