//! The tags by which the provider recognizes its resources. It never goes by a name.
//!
//! The tags are stored in a field that the create request itself sets, so that no resource exists without them: the
//! metadata in Nova and Cinder, the tags in Octavia, and the description in Neutron.

use base_clock::Timestamp;
use base_ids::{ClusterId, FleetId, OrgId};
use cloud_interface::{CallScope, ClientToken, CloudError, ResourceTags};

const PREFIX: &str = "roadstead:";
const FLEET: &str = "roadstead:fleet";
const ORGANIZATION: &str = "roadstead:organization";
const CLUSTER: &str = "roadstead:cluster";
const TOKEN: &str = "roadstead:token";
/// The limit of names and tags in all services.
const MAX_TEXT_CHARS: usize = 255;

/// The owner that a resource's tags name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceOwner {
    pub fleet: Option<FleetId>,
    pub organization: Option<OrgId>,
    /// The cluster and the client token. `None` for the network that an organization's clusters share.
    pub cluster: Option<(ClusterId, ClientToken)>,
}

impl ResourceOwner {
    pub(crate) fn of_cluster(scope: &CallScope, cluster: ClusterId, token: &ClientToken) -> ResourceOwner {
        ResourceOwner { cluster: Some((cluster, token.clone())), ..ResourceOwner::of_organization(scope) }
    }

    pub(crate) fn of_organization(scope: &CallScope) -> ResourceOwner {
        ResourceOwner { fleet: scope.fleet, organization: scope.organization, cluster: None }
    }

    pub(crate) fn parse(tags: &ResourceTags) -> ResourceOwner {
        let cluster = tags.get(CLUSTER).and_then(|text| text.parse().ok());
        ResourceOwner {
            fleet: tags.get(FLEET).and_then(|text| text.parse().ok()),
            organization: tags.get(ORGANIZATION).and_then(|text| text.parse().ok()),
            cluster: cluster.zip(tags.get(TOKEN).and_then(|text| text.parse().ok())),
        }
    }

    /// Parses the description of a Neutron resource.
    pub(crate) fn parse_description(description: &str) -> ResourceOwner {
        ResourceOwner::parse(&from_pairs(description.split(' ')))
    }

    /// Returns the client token if the resource belongs to the scope's fleet and to `cluster`.
    pub(crate) fn token_in(self, scope: &CallScope, cluster: ClusterId) -> Option<ClientToken> {
        let (owner, token) = self.cluster?;
        (self.fleet == scope.fleet && owner == cluster).then_some(token)
    }

    pub(crate) fn tags(&self) -> ResourceTags {
        let tags = [
            (FLEET, self.fleet.map(|id| id.to_string())),
            (ORGANIZATION, self.organization.map(|id| id.to_string())),
            (CLUSTER, self.cluster.as_ref().map(|(id, _)| id.to_string())),
            (TOKEN, self.cluster.as_ref().map(|(_, token)| token.to_string())),
        ];
        tags.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
    }

    /// Returns the description of a Neutron resource. It is never empty, which would match every filter.
    pub(crate) fn description(&self) -> String {
        let pairs = to_pairs(&self.tags());
        if pairs.is_empty() { PREFIX.to_owned() } else { pairs.join(" ") }
    }

    /// Returns the owner's tags together with the caller's.
    ///
    /// # Errors
    /// `Invalid` if one of `requested` is reserved.
    pub(crate) fn tags_with(&self, requested: &ResourceTags) -> Result<ResourceTags, CloudError> {
        let mut tags = self.tags();
        for (key, value) in requested {
            if key.to_ascii_lowercase().starts_with(PREFIX) || key.contains('=') {
                return Err(CloudError::Invalid(format!("the tag {key:?} is reserved")));
            }
            tags.insert(key.clone(), value.clone());
        }
        Ok(tags)
    }
}

/// Returns the tag by which a listing selects a cluster's resources, as a key and a value.
pub(crate) fn cluster_tag(cluster: ClusterId) -> ResourceTags {
    [(CLUSTER.to_owned(), cluster.to_string())].into()
}

/// Like [`cluster_tag`], for all resources of a fleet.
pub(crate) fn fleet_tag(fleet: FleetId) -> ResourceTags {
    [(FLEET.to_owned(), fleet.to_string())].into()
}

/// Returns a resource's tags without those that the provider added.
pub(crate) fn caller_tags(mut tags: ResourceTags) -> ResourceTags {
    tags.retain(|key, _| !key.starts_with(PREFIX));
    tags
}

/// Returns true for the key of a tag that the provider or a cell sets.
pub(crate) fn is_ours(key: &str) -> bool {
    key.starts_with(PREFIX) || key.starts_with("roadstead-")
}

/// Returns each tag as `KEY=VALUE`.
pub(crate) fn to_pairs(tags: &ResourceTags) -> Vec<String> {
    tags.iter().map(|(key, value)| limit_length(&format!("{key}={value}"))).collect()
}

pub(crate) fn from_pairs<'a>(pairs: impl Iterator<Item = &'a str>) -> ResourceTags {
    let pairs = pairs.filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

pub(crate) fn limit_length(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

/// Parses a time in UTC. Cinder and Octavia omit the `Z`.
pub(crate) fn parse_time(text: &str) -> Timestamp {
    format!("{}Z", text.trim_end_matches('Z')).parse().unwrap_or(Timestamp::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_description_fits_and_names_only_its_owner() {
        let scope = CallScope {
            fleet: Some(FleetId::generate()),
            organization: Some(OrgId::generate()),
            ..Default::default()
        };
        let cluster = ClusterId::generate();
        let token: ClientToken = "t".repeat(64).parse().unwrap();
        let description = ResourceOwner::of_cluster(&scope, cluster, &token).description();
        assert!(description.len() <= MAX_TEXT_CHARS, "{description}");

        let owner = || ResourceOwner::parse_description(&description);
        let other_fleet = CallScope { fleet: Some(FleetId::generate()), ..scope.clone() };
        assert_eq!(owner().token_in(&scope, cluster), Some(token));
        assert_eq!(owner().token_in(&scope, ClusterId::generate()), None);
        assert_eq!(owner().token_in(&other_fleet, cluster), None);
        assert!(owner().tags_with(&cluster_tag(ClusterId::generate())).is_err());
    }
}
