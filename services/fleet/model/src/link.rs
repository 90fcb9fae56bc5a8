//! Types for links: HTTPS addresses at which the fleet's edges serve a cluster's Services.
//!
//! Not here: rights and sessions (`manager-links`), and the form in which cells get links
//! (`link_directives`).

mod label;
mod origin;
mod target;

use base_ids::{LinkId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, de};
use utoipa::ToSchema;

pub use self::label::{cluster_part, host_label};
pub use self::origin::{LinkOrigin, ParseLinkOriginError};
pub use self::target::{LinkTarget, ParseLinkTargetError};
use crate::labels::present;
use crate::{EmailAddress, FieldProblem, HostPort};

/// The request header in which a script sends its token. Applications need `Authorization` themselves.
pub const TOKEN_HEADER: &str = "roadstead-link-token";

/// The label of the host at which browsers sign in to links. It has no `--`, so no application can run there.
pub const SIGN_IN_LABEL: &str = "sign-in";

/// Leaves half of a DNS label to the cluster's part.
pub const MAX_NAME_BYTES: usize = 30;

/// A team and its reviewers. Every share is read whenever the link table is built.
pub const MAX_SHARES: usize = 100;

/// The lifetime of a browser's session, and the longest one of a script's token.
pub const MAX_SESSION_SECONDS: u32 = 12 * 3600;

/// An HTTPS address for one port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Link {
    #[schema(value_type = String, format = "uuid")]
    pub id: LinkId,
    #[schema(value_type = String)]
    pub name: Slug,
    /// The cluster's name.
    pub cluster: String,
    /// It does not change when the cluster is renamed.
    pub url: String,
    pub target: LinkTarget,
    /// The `Host` that the application gets. Null for the link's own host name.
    pub host_header: Option<String>,
    /// True if an admin has let anyone open the link without signing in.
    pub public: bool,
    /// Present if the link is private although `public` is true. It says which rule forbids public links.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_refusal: Option<String>,
    /// The people who may open the link, besides those with `edit` in the Service's namespace. Sorted.
    pub shared_with: Vec<String>,
    /// Present while the operator has turned the link off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled_reason: Option<String>,
    pub created_by: String,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
    /// The guests that this request has invited. Only the response to a creation or a change has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub invitations: Vec<LinkInvitation>,
}

/// The invitation of a guest with whom a link was shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkInvitation {
    pub email: String,
    /// The invitation code (`rsi_…`) to send to the guest. Present only if the fleet does not send it by email.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
    /// The folder on the manager's machine that has the invitation, if the fleet writes its mail to a folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation_folder: Option<String>,
}

/// A link that the caller may open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkSummary {
    #[schema(value_type = String)]
    pub name: Slug,
    pub url: String,
}

/// A link that the caller may open, in the list of a whole organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrganizationLink {
    #[schema(value_type = String)]
    pub name: Slug,
    /// The cluster's name.
    pub cluster: String,
    pub url: String,
    /// True if the link needs no sign-in.
    pub public: bool,
    /// True if the operator has turned the link off, or has suspended its organization.
    pub disabled: bool,
}

/// A link as the operator sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostedLink {
    #[schema(value_type = String, format = "uuid")]
    pub id: LinkId,
    pub organization: String,
    pub cluster: String,
    #[schema(value_type = String)]
    pub name: Slug,
    pub url: String,
    /// True if anyone can open the link, unless it is turned off.
    pub public: bool,
    /// Present while the operator has turned the link off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled_reason: Option<String>,
    pub created_by: String,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
}

/// A link that a fork would get. It is always private.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PreviewLink {
    #[schema(value_type = String)]
    pub name: Slug,
    pub target: LinkTarget,
    /// The people with whom the source's link is shared. The fork's link gets them only with `with_link_guests`.
    pub guests: Vec<String>,
}

/// Request to create a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateLink {
    /// The start of the host name. It must not contain `--`.
    #[serde(deserialize_with = "link_name")]
    #[schema(value_type = String, max_length = 30, pattern = "^[a-z][a-z0-9]*(-[a-z0-9]+)*$")]
    pub name: Slug,
    pub target: LinkTarget,
    /// The `Host` to send to the application, such as the name that an ingress controller's routes expect. The default
    /// is the link's own host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 259, pattern = "^[a-z0-9.-]+(:[0-9]+)?$")]
    pub host_header: Option<String>,
    /// Let anyone open the link without signing in. Requires admin rights on the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public: bool,
    /// Email addresses, or `sso:NAME` for people who use single sign-on. Someone who is no member is invited as a
    /// guest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 100)]
    pub shared_with: Vec<String>,
}

/// Changes to a link, as a JSON merge patch (RFC 7396). `target` and `shared_with` are replaced as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateLink {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub target: Option<LinkTarget>,
    /// Null for the link's own host name.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, max_length = 259, pattern = "^[a-z0-9.-]+(:[0-9]+)?$")]
    pub host_header: Option<Option<String>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub public: Option<bool>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, max_items = 100)]
    pub shared_with: Option<Vec<String>>,
}

/// Says whether a link can serve now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkStatus {
    pub serving: bool,
    /// Null while the link serves.
    pub problem: Option<LinkProblem>,
    /// A sentence for people.
    pub message: String,
}

/// The reason why a link cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LinkProblem {
    /// The operator has turned the link off, or has suspended its organization.
    Disabled,
    NoEdge,
    NoNode,
    NoService,
    NoPort,
    NoSelector,
    NoReadyPod,
    BlockedByPolicy,
    /// The pods are on simulated nodes, which run no containers.
    Simulated,
    /// The control plane does not respond, or has reported a problem from a newer version.
    #[serde(other)]
    Unknown,
}

/// Request for a token with which a script opens one link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateLinkToken {
    /// The default is one hour. The token also ends with the credential that has requested it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 43_200)]
    pub ttl_seconds: Option<u32>,
}

/// A token for one link. It cannot be retrieved again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkToken {
    pub token: String,
    /// The request header in which to send the token.
    pub header: String,
    #[schema(value_type = String, format = "date-time")]
    pub expires_at: Timestamp,
}

/// Request to continue a sign-in that an edge has begun. The fields come from the edge's redirect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StartLinkSession {
    /// The link's host name, with or without a port.
    #[schema(max_length = 259)]
    pub host: String,
    /// The SHA-256 hash of the verifier in the browser's cookie, in base64url.
    #[schema(pattern = "^[A-Za-z0-9_-]{43}$")]
    pub challenge: String,
    /// The path and query at which the visit continues.
    #[schema(max_length = 4096, pattern = "^/([!-.0-\\[\\]-~][!-~]*)?$")]
    pub next: String,
}

/// The address at which the browser completes its sign-in. It works once, for a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkRedirect {
    pub url: String,
}

/// Request of the operator to turn a link off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DisableLink {
    /// The organization's members see this.
    #[schema(max_length = 200, pattern = "^ *[^\\x00-\\x20\\x7f-\\x9f][^\\x00-\\x1f\\x7f-\\x9f]*$")]
    pub reason: String,
}

impl CreateLink {
    /// Returns one problem per invalid field.
    pub fn validate(&self) -> Vec<FieldProblem> {
        let mut problems: Vec<FieldProblem> =
            self.target.validate().into_iter().map(|problem| problem.nested_under("/target")).collect();

        let name = self.name.as_str();
        if name.len() > MAX_NAME_BYTES || name.contains(label::SEPARATOR) {
            let detail =
                format!("must have at most {MAX_NAME_BYTES} characters, and no two hyphens in a row");
            problems.push(FieldProblem::new("/name", detail));
        } else if name == "xn" {
            problems
                .push(FieldProblem::new("/name", "must not be xn, which begins international host names"));
        }

        if self.host_header.as_deref().is_some_and(|host| !is_host_header(host)) {
            let detail = "must be a host name in lowercase with an optional port, such as shop.example.com";
            problems.push(FieldProblem::new("/host_header", detail));
        }

        if self.shared_with.len() > MAX_SHARES {
            problems.push(FieldProblem::new("/shared_with", format!("must have at most {MAX_SHARES} items")));
        } else if let Some(index) = self.shared_with.iter().position(|text| share_principal(text).is_none()) {
            let detail = "must be an email address, or sso:NAME for a person who uses single sign-on";
            problems.push(FieldProblem::new(format!("/shared_with/{index}"), detail));
        }
        problems
    }
}

/// Like the parser of a [`Slug`], whose error would state a higher limit.
fn link_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Slug, D::Error> {
    let name = String::deserialize(deserializer)?;
    name.parse().map_err(|_| {
        de::Error::custom(format!(
            "{name:?} is not a link's name: 1 to {MAX_NAME_BYTES} lowercase letters, digits and '-', starting with a \
             letter, not ending in '-'"
        ))
    })
}

fn is_host_header(host: &str) -> bool {
    let is_canonical =
        |address: HostPort| HostPort::is_dns_name(address.host()) && address.to_string() == host;
    HostPort::is_dns_name(host) || host.parse().is_ok_and(is_canonical)
}

/// Returns an item of `shared_with` as it is stored, or `None` if it is invalid.
pub fn share_principal(text: &str) -> Option<String> {
    let principal = text.trim().to_ascii_lowercase();
    let is_valid = match principal.strip_prefix(crate::sso::SSO_PREFIX) {
        Some(name) => (1..=320).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic()),
        None => principal.parse::<EmailAddress>().is_ok(),
    };
    is_valid.then_some(principal)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_malformed_name_is_refused_with_the_limit_of_links() {
        let error = serde_json::from_value::<CreateLink>(json!({"name": "Web"})).unwrap_err();
        assert!(error.to_string().contains("1 to 30 lowercase"), "{error}");
    }

    #[test]
    fn names_the_invalid_field_of_a_request() {
        for (patch, expected) in [
            (json!({}), None),
            (json!({"name": "a".repeat(30)}), None),
            (json!({"name": "a".repeat(31)}), Some("/name")),
            (json!({"name": "web--shop"}), Some("/name")),
            (json!({"name": "xn"}), Some("/name")),
            (json!({"target": {"port": "0"}}), Some("/target/port")),
            (json!({"host_header": "shop.example.com"}), None),
            (json!({"host_header": "localhost:3000"}), None),
            (json!({"host_header": "localhost:+80"}), Some("/host_header")),
            (json!({"host_header": "shop\r\ncookie: a"}), Some("/host_header")),
            (json!({"host_header": ""}), Some("/host_header")),
            (json!({"shared_with": [" Ann@Example.com", "sso:bob"]}), None),
            (json!({"shared_with": ["ann@example.com", "role:viewer"]}), Some("/shared_with/1")),
            (json!({"shared_with": vec!["ann@example.com"; 101]}), Some("/shared_with")),
        ] {
            let mut request =
                json!({"name": "web", "target": {"namespace": "web", "service": "api", "port": "80"}});
            crate::merge_patch::apply(&mut request, &patch);
            let problems = serde_json::from_value::<CreateLink>(request).unwrap().validate();
            assert_eq!(problems.first().map(|problem| problem.field.as_str()), expected, "{patch}");
        }
    }
}
