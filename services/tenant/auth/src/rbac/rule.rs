//! Matches RBAC rules against requests, and checks whether rules cover other rules.
//!
//! Upstream: `pkg/apis/rbac/v1/evaluation_helpers.go`,
//! `component-helpers/auth/rbac/validation/policy_comparator.go`.

use serde::{Deserialize, Serialize};
use tenant_client::{AuthorizationTarget, RequestAttributes};

/// `rbac.authorization.k8s.io/v1` PolicyRule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_empty")]
    pub api_groups: Vec<String>,
    #[serde(
        rename = "nonResourceURLs",
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub non_resource_urls: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_empty")]
    pub resource_names: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_empty")]
    pub resources: Vec<String>,
    #[serde(deserialize_with = "null_is_empty")]
    pub verbs: Vec<String>,
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

fn contains_value(list: &[String], required: &str) -> bool {
    list.iter().any(|item| item == required)
}

impl PolicyRule {
    /// Returns the rules of `cluster-admin`, which allow everything.
    pub fn full_authority() -> [PolicyRule; 2] {
        let wildcard = || vec!["*".to_owned()];
        [
            PolicyRule {
                verbs: wildcard(),
                api_groups: wildcard(),
                resources: wildcard(),
                ..PolicyRule::default()
            },
            PolicyRule { verbs: wildcard(), non_resource_urls: wildcard(), ..PolicyRule::default() },
        ]
    }

    pub fn allows(&self, access: &RequestAttributes) -> bool {
        if !contains_value(&self.verbs, "*") && !contains_value(&self.verbs, &access.verb) {
            return false;
        }
        match &access.target {
            AuthorizationTarget::Path(path) => {
                self.non_resource_urls.iter().any(|owned| url_covers(owned, path))
            }
            AuthorizationTarget::Resource { group, resource, subresource, name, .. } => {
                (contains_value(&self.api_groups, "*") || contains_value(&self.api_groups, group))
                    && self.resources.iter().any(|owned| resource_matches(owned, resource, subresource))
                    && (self.resource_names.is_empty() || contains_value(&self.resource_names, name))
            }
        }
    }

    /// Returns the number of [`PolicyRule::pieces`]. It is a product of list lengths, so a body of a few
    /// kilobytes can expand to billions.
    pub(super) fn piece_count(&self) -> usize {
        let resources = self.api_groups.len().saturating_mul(self.resources.len());
        let named = resources.saturating_mul(self.resource_names.len().max(1));
        self.verbs.len().saturating_mul(named.saturating_add(self.non_resource_urls.len()))
    }

    /// Splits the rule into equivalent rules with one verb, one group, one resource and at most one name
    /// each.
    fn pieces(&self) -> Vec<PolicyRule> {
        let mut pieces = Vec::new();
        let single = |text: &String| vec![text.clone()];
        for verb in &self.verbs {
            for group in &self.api_groups {
                for resource in &self.resources {
                    let piece = PolicyRule {
                        verbs: single(verb),
                        api_groups: single(group),
                        resources: single(resource),
                        ..PolicyRule::default()
                    };
                    if self.resource_names.is_empty() {
                        pieces.push(piece);
                    } else {
                        let named = self.resource_names.iter();
                        pieces.extend(
                            named.map(|name| PolicyRule { resource_names: single(name), ..piece.clone() }),
                        );
                    }
                }
            }
            for url in &self.non_resource_urls {
                pieces.push(PolicyRule {
                    verbs: single(verb),
                    non_resource_urls: single(url),
                    ..PolicyRule::default()
                });
            }
        }
        pieces
    }

    /// Returns true if this rule alone allows everything that `piece` allows (see [`PolicyRule::pieces`]).
    pub(super) fn covers_piece(&self, piece: &PolicyRule) -> bool {
        let covers_all = |owned: &[String], required: &[String]| {
            contains_value(owned, "*") || required.iter().all(|item| contains_value(owned, item))
        };
        let covers_names = self.resource_names.is_empty()
            || (!piece.resource_names.is_empty()
                && piece.resource_names.iter().all(|item| contains_value(&self.resource_names, item)));
        let covers_resource = |required: &String| {
            contains_value(&self.resources, required)
                || required
                    .split_once('/')
                    .is_some_and(|(_, sub)| contains_value(&self.resources, &format!("*/{sub}")))
        };
        covers_all(&self.verbs, &piece.verbs)
            && covers_all(&self.api_groups, &piece.api_groups)
            && (contains_value(&self.resources, "*") || piece.resources.iter().all(covers_resource))
            && covers_names
            && piece
                .non_resource_urls
                .iter()
                .all(|required| self.non_resource_urls.iter().any(|owned| url_covers(owned, required)))
    }

    /// Formats the rule as in escalation errors: `{APIGroups:["apps"], Resources:["deployments"],
    /// Verbs:["get"]}`.
    pub fn compact_string(&self) -> String {
        let parts: Vec<String> = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ]
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(name, list)| {
            let quoted: Vec<String> = list.iter().map(|item| format!("{item:?}")).collect();
            // Go prints a list of quoted strings with spaces between.
            format!("{name}:[{}]", quoted.join(" "))
        })
        .collect();
        format!("{{{}}}", parts.join(", "))
    }
}

fn resource_matches(owned: &str, resource: &str, subresource: &str) -> bool {
    if owned == "*" {
        return true;
    }
    if subresource.is_empty() {
        return owned == resource;
    }
    match owned.split_once('/') {
        Some((owned_resource, sub)) => {
            sub == subresource && (owned_resource == "*" || owned_resource == resource)
        }
        None => false,
    }
}

fn url_covers(owned: &str, required: &str) -> bool {
    if owned == required {
        return true;
    }
    owned.ends_with('*') && required.starts_with(owned.trim_end_matches('*'))
}

/// Returns the parts of `required` that `owned` does not allow, or an empty list if it allows all. Parts that
/// differ only in their verb are merged, to keep error messages short.
pub fn uncovered_rules<'a>(
    owned: impl Iterator<Item = &'a PolicyRule> + Clone,
    required: &[PolicyRule],
) -> Vec<PolicyRule> {
    let mut missing: Vec<PolicyRule> = Vec::new();
    // A rule that one owned rule covers completely need not be split. For admins this is true of every rule.
    let not_fully_covered =
        required.iter().filter(|rule| !owned.clone().any(|owned| owned.covers_piece(rule)));
    for piece in not_fully_covered.flat_map(PolicyRule::pieces) {
        if owned.clone().any(|rule| rule.covers_piece(&piece)) {
            continue;
        }
        let same_target = missing.iter_mut().find(|existing| {
            (&existing.api_groups, &existing.resources, &existing.resource_names, &existing.non_resource_urls)
                == (&piece.api_groups, &piece.resources, &piece.resource_names, &piece.non_resource_urls)
        });
        match same_target {
            Some(existing) => {
                for verb in piece.verbs {
                    if !contains_value(&existing.verbs, &verb) {
                        existing.verbs.push(verb);
                    }
                }
            }
            None => missing.push(piece),
        }
    }
    missing
}
