//! The settings that decide who reaches a cluster's API: allowed sources and OpenID Connect issuers.
//!
//! Not here: the checks that need the caller, the network or CEL (the manager), and enforcement (the cell).

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::network::is_dns_name;
use crate::{FieldProblem, pointer_step};

/// Every request is compared with the whole list. EKS allows 40 entries, and GKE 100.
const MAX_SOURCES: usize = 100;
/// A cell keeps the keys and the compiled expressions of each issuer in memory.
const MAX_ISSUERS: usize = 8;
/// The limit for each list of an issuer. All rules are evaluated for every request.
const MAX_ITEMS: usize = 16;
/// The limit for a URL, a name or an expression.
pub const MAX_TEXT_CHARS: usize = 2048;
const MAX_PREFIX_BYTES: usize = 32;

/// Kubernetes or the manager gives out the names with these prefixes.
const RESERVED_PREFIXES: [&str; 7] =
    ["system:", "kubeadm:", "roadstead:", "role:", "token:", "service-account:", "sso:"];
/// Kubernetes or the cell trusts the extra attributes in these domains.
const RESERVED_DOMAINS: [&str; 3] = ["k8s.io", "kubernetes.io", "roadstead.dev"];

/// An OpenID Connect issuer whose ID tokens the cluster accepts. Expressions are in CEL, as in the structured
/// authentication configuration of Kubernetes.
// `tenant_outbound::claims::ClaimMapper` reads the JSON of this type.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterOidcIssuer {
    /// The `https` URL, exactly as in the `iss` claim.
    #[schema(pattern = "^https://[^?#@]+$", max_length = 2048)]
    pub url: String,
    /// A token must be for one of these audiences, which are usually client IDs.
    #[schema(min_items = 1, max_items = 16)]
    pub audiences: Vec<String>,
    /// The start of every user and group name from this issuer, such as `corp:`.
    #[schema(pattern = "^[a-z][a-z0-9-]{0,30}:$")]
    pub prefix: String,
    /// The CA certificates that the issuer's server is verified with. By default, public CAs are trusted.
    #[serde(default)]
    pub ca_pem: Option<String>,
    /// The claim with the user's name. The default is `sub`.
    #[serde(default)]
    #[schema(min_length = 1, max_length = 2048)]
    pub username_claim: Option<String>,
    /// An expression of `claims` that gives the user's name, instead of `username_claim`.
    #[serde(default)]
    #[schema(min_length = 1, max_length = 2048)]
    pub username_expression: Option<String>,
    /// The claim with the user's groups. By default, the user has none.
    #[serde(default)]
    #[schema(min_length = 1, max_length = 2048)]
    pub groups_claim: Option<String>,
    /// An expression of `claims` that gives a group or a list of groups, instead of `groups_claim`.
    #[serde(default)]
    #[schema(min_length = 1, max_length = 2048)]
    pub groups_expression: Option<String>,
    /// An expression of `claims` that gives the user's UID.
    #[serde(default)]
    #[schema(min_length = 1, max_length = 2048)]
    pub uid_expression: Option<String>,
    /// Extra attributes of the user. Each key, such as `example.com/team`, has an expression of `claims`.
    #[serde(default)]
    pub extra: BTreeMap<String, String>,
    /// Expressions of `claims` that must all be true.
    #[serde(default)]
    #[schema(max_items = 16)]
    pub claim_rules: Vec<String>,
    /// Expressions of the mapped `user` that must all be true.
    #[serde(default)]
    #[schema(max_items = 16)]
    pub user_rules: Vec<String>,
}

impl ClusterOidcIssuer {
    fn validate(&self) -> Vec<FieldProblem> {
        let mut problems = Vec::new();
        let mut require = |is_valid: bool, field: &str, detail: &str| {
            if !is_valid {
                problems.push(FieldProblem::new(field, detail));
            }
        };

        let is_url = |rest: &str| !rest.is_empty() && !rest.contains(['?', '#', '@']);
        require(
            self.url.strip_prefix("https://").is_some_and(is_url),
            "/url",
            "must be an https URL without a query, a fragment or credentials",
        );

        let is_word = |word: &str| {
            word.starts_with(|letter: char| letter.is_ascii_lowercase())
                && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        require(
            self.prefix.len() <= MAX_PREFIX_BYTES && self.prefix.strip_suffix(':').is_some_and(is_word),
            "/prefix",
            "must be up to 31 lowercase letters, digits and hyphens, and a colon, such as \"corp:\"",
        );
        require(!RESERVED_PREFIXES.contains(&self.prefix.as_str()), "/prefix", "is reserved");

        require(!self.audiences.is_empty(), "/audiences", "must have at least one item");
        for (field, claim, expression) in [
            ("/username_expression", &self.username_claim, &self.username_expression),
            ("/groups_expression", &self.groups_claim, &self.groups_expression),
        ] {
            require(claim.is_none() || expression.is_none(), field, "cannot be combined with a claim");
        }

        for key in self.extra.keys() {
            require(
                is_extra_key(key),
                &format!("/extra{}", pointer_step(key)),
                "the key must be in lowercase, and start with a domain of your own, as in example.com/team",
            );
        }

        let texts: [(&str, Vec<&String>); 10] = [
            ("/url", vec![&self.url]),
            ("/audiences", self.audiences.iter().collect()),
            ("/username_claim", self.username_claim.iter().collect()),
            ("/username_expression", self.username_expression.iter().collect()),
            ("/groups_claim", self.groups_claim.iter().collect()),
            ("/groups_expression", self.groups_expression.iter().collect()),
            ("/uid_expression", self.uid_expression.iter().collect()),
            ("/extra", self.extra.values().collect()),
            ("/claim_rules", self.claim_rules.iter().collect()),
            ("/user_rules", self.user_rules.iter().collect()),
        ];
        for (field, items) in texts {
            require(items.len() <= MAX_ITEMS, field, &format!("must have at most {MAX_ITEMS} items"));
            require(
                items.iter().all(|item| (1..=MAX_TEXT_CHARS).contains(&item.chars().count())),
                field,
                &format!("a text must have 1 to {MAX_TEXT_CHARS} characters"),
            );
        }

        problems
    }
}

fn is_extra_key(key: &str) -> bool {
    let Some((domain, name)) = key.split_once('/') else { return false };
    let is_in = |reserved: &&str| format!(".{domain}").ends_with(&format!(".{reserved}"));
    is_dns_name(domain)
        && !RESERVED_DOMAINS.iter().any(is_in)
        && (1..=MAX_TEXT_CHARS).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'/'))
}

/// Returns the problems of the setting `oidc_issuers`.
pub(crate) fn validate_issuers(issuers: &[ClusterOidcIssuer]) -> Vec<FieldProblem> {
    if issuers.len() > MAX_ISSUERS {
        return vec![FieldProblem::new("/oidc_issuers", format!("must have at most {MAX_ISSUERS} items"))];
    }
    let mut problems = Vec::new();
    for (index, issuer) in issuers.iter().enumerate() {
        let mut own_problems = issuer.validate();
        if issuers[..index].iter().any(|earlier| earlier.url == issuer.url) {
            own_problems.push(FieldProblem::new("/url", "is the URL of an earlier issuer"));
        }
        let pointer = format!("/oidc_issuers/{index}");
        problems.extend(own_problems.into_iter().map(|problem| problem.nested_under(&pointer)));
    }
    problems
}

/// Returns the problems of the setting `allowed_sources`.
pub fn validate_sources(sources: &[String]) -> Vec<FieldProblem> {
    if sources.len() > MAX_SOURCES {
        return vec![FieldProblem::new("/allowed_sources", format!("must have at most {MAX_SOURCES} items"))];
    }
    let check = |(index, source): (usize, &String)| {
        let detail = match parse_source(source) {
            None => "must be a CIDR such as 203.0.113.0/24, or an IP address".to_owned(),
            Some(network) if network != network.trunc() => {
                format!("has bits set after its prefix; write {} or {}", network.trunc(), network.addr())
            }
            Some(_) => return None,
        };
        Some(FieldProblem::new(format!("/allowed_sources/{index}"), detail))
    };
    sources.iter().enumerate().filter_map(check).collect()
}

fn parse_source(text: &str) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    text.parse().ok().or_else(address).or_else(|| parse_padded_source(text))
}

/// Parses an IPv4 CIDR with leading zeros, such as `192.000.002.000/24`. 0.1.0 has stored these, and read them as
/// decimal.
fn parse_padded_source(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    let is_octet = |digits: &str| digits.len() <= 3 && digits.bytes().all(|digit| digit.is_ascii_digit());
    let octets = address.split('.').map(|digits| digits.parse::<u8>().ok().filter(|_| is_octet(digits)));
    let octets: [u8; 4] = octets.collect::<Option<Vec<_>>>()?.try_into().ok()?;
    format!("{}/{prefix}", IpAddr::from(octets)).parse().ok()
}

/// The parsed setting `allowed_sources`. The default allows every address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceAllowList(Option<Box<[IpNet]>>);

impl SourceAllowList {
    /// An empty list allows every address, and an invalid entry matches none.
    pub fn new(sources: &[String]) -> SourceAllowList {
        let networks = sources.iter().filter_map(|source| parse_source(source));
        SourceAllowList((!sources.is_empty()).then(|| networks.collect()))
    }

    /// Returns true if `address` is on the list. An IPv4-mapped address counts as IPv4.
    pub fn allows(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.as_ref().is_none_or(|networks| networks.iter().any(|network| network.contains(&address)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::merge_patch;

    #[test]
    fn sources_are_validated_and_matched() {
        for (source, is_valid, address, is_allowed) in [
            ("192.0.2.0/24", true, "192.0.2.9", true),
            ("192.0.2.0/24", true, "::ffff:192.0.2.9", true),
            ("192.0.2.0/24", true, "192.0.3.9", false),
            ("192.0.2.9", true, "192.0.2.9", true),
            ("2001:db8::/32", true, "2001:db8::1", true),
            ("0.0.0.0/0", true, "2001:db8::1", false),
            ("192.000.010.000/24", true, "192.0.10.9", true),
            ("192.000.010.000/24", true, "192.0.8.9", false),
            ("192.0.+2.0/24", false, "192.0.2.9", false),
            ("192.0.2.9/24", false, "192.0.3.9", false),
            ("192.0.2.0/33", false, "192.0.2.9", false),
        ] {
            let sources = [source.to_owned()];
            assert_eq!(validate_sources(&sources).is_empty(), is_valid, "{source}");
            let actual = SourceAllowList::new(&sources).allows(address.parse().unwrap());
            assert_eq!(actual, is_allowed, "{address} in {source}");
        }
        assert!(SourceAllowList::new(&[]).allows("192.0.2.9".parse().unwrap()));
    }

    #[test]
    fn issuers_cannot_claim_reserved_names() {
        let valid = json!({"url": "https://id.example.com", "audiences": ["app"], "prefix": "corp:"});
        let valid: ClusterOidcIssuer = merge_patch::parse_strictly(&valid).unwrap();
        for (patch, expected) in [
            (json!({"extra": {"example.com/team": "claims.team"}}), ""),
            (json!({"url": "http://id.example.com"}), "/url"),
            (json!({"prefix": ""}), "/prefix"),
            (json!({"prefix": "sys"}), "/prefix"),
            (json!({"prefix": "system:"}), "/prefix"),
            (json!({"prefix": "system:node:"}), "/prefix"),
            (json!({"prefix": "token:"}), "/prefix"),
            (json!({"audiences": []}), "/audiences"),
            (json!({"audiences": [""]}), "/audiences"),
            (json!({"groups_claim": "a", "groups_expression": "claims.a"}), "/groups_expression"),
            (json!({"extra": {"roadstead.dev/origin": "'x'"}}), "/extra/roadstead.dev~1origin"),
            (json!({"extra": {"a.kubernetes.io/b": "'x'"}}), "/extra/a.kubernetes.io~1b"),
        ] {
            let problems = merge_patch::patched(&valid, &patch).unwrap().validate();
            let fields: Vec<String> = problems.into_iter().map(|problem| problem.field).collect();
            assert_eq!(fields.join(" "), expected, "{patch}");
        }
        assert_eq!(validate_issuers(&[valid.clone(), valid])[0].field, "/oidc_issuers/1/url");
    }
}
