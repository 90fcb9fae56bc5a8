//! The rules for sign-up, the keys under which sign-ups are counted, and the types for their approval.
//!
//! Not here: the requests of the person who signs up (`accounts`), and the plan `sign-up` (`plan`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base_ids::Slug;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::EmailAddress;

/// The section `signUpRules` of a manager's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct SignUpRules {
    pub require_approval: bool,
    /// Maximum number of sign-ups of one [`mailbox`].
    pub max_per_mailbox: u32,
    /// Maximum number of sign-ups from one [`network`] in 24 hours.
    pub max_per_network_per_day: u32,
}

impl SignUpRules {
    pub fn is_default(&self) -> bool {
        *self == SignUpRules::default()
    }
}

impl Default for SignUpRules {
    /// Each organization multiplies the limits of its plan. A few people of one office may sign up on the same day.
    fn default() -> SignUpRules {
        SignUpRules { require_approval: false, max_per_mailbox: 1, max_per_network_per_day: 5 }
    }
}

/// A sign-up that waits for an operator's decision. Neither its organization nor a new account exists yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingSignUp {
    /// The name of the requested organization.
    #[schema(value_type = String)]
    pub organization: Slug,
    /// The address of its first admin, who has followed a link that was sent to it.
    #[schema(value_type = String)]
    pub email: EmailAddress,
    /// The name that the person has given.
    pub name: String,
    /// The network from which the person has signed up, as a CIDR.
    pub network: String,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
}

/// The result of approving or rejecting a sign-up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignUpDecision {
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub email: EmailAddress,
    /// False if the message to the person could not be sent. The decision is in force nevertheless.
    pub notified: bool,
}

/// Returns a text that is equal for the addresses that probably reach one mailbox.
///
/// It is only a key for limits. Two such addresses can belong to different people, so it must never select an account
/// or a recipient. Only domains of one provider are joined, or a stranger could use up another person's limit.
pub fn mailbox(email: &EmailAddress) -> String {
    let (mut local, mut domain) = email.as_str().rsplit_once('@').unwrap_or_default();

    // Fastmail delivers `anything@user.fastmail.com` to `user@fastmail.com`.
    if let Some((user, parent)) = domain.split_once('.')
        && parent.starts_with("fastmail.")
    {
        (local, domain) = (user, parent);
    }

    // A provider's main domain, the characters that start a tag there, and the characters that it ignores.
    let (domain, separators, ignored) = match domain {
        "gmail.com" | "googlemail.com" => ("gmail.com", "+", "."),
        "icloud.com" | "me.com" | "mac.com" => ("icloud.com", "+", ""),
        "proton.me" | "protonmail.com" | "protonmail.ch" | "pm.me" => ("proton.me", "+", ".-_"),
        "yandex.ru" | "yandex.com" | "yandex.by" | "yandex.kz" | "ya.ru" => ("yandex.ru", "+", ".-"),
        _ if domain.starts_with("yahoo.") => (domain, "+-", ""),
        _ => (domain, "+=", ""),
    };
    let untagged = local.split(|character| separators.contains(character)).next().unwrap_or(local);

    // Some servers still resolve the source routes `user%host` and `host!user`.
    let routed = untagged.split('%').next().unwrap_or(untagged);
    let user =
        routed.rsplit('!').next().unwrap_or(routed).replace(|character| ignored.contains(character), "");
    format!("{user}@{domain}")
}

/// Returns the prefix that one party can easily hold, as a CIDR: an IPv4 /24, or an IPv6 site's /48 (RFC 6177).
pub fn network(address: IpAddr) -> String {
    let ipv4 = match address.to_canonical() {
        IpAddr::V4(ipv4) => ipv4.to_bits(),
        IpAddr::V6(ipv6) => {
            let pair = |high: u16, low: u16| (u32::from(high) << 16) | u32::from(low);
            // The addresses of 6to4, Teredo and NAT64 contain the client's IPv4 address.
            match ipv6.segments() {
                [0x2002, high, low, ..] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => pair(high, low),
                [0x2001, 0, .., high, low] => !pair(high, low),
                [first, second, third, ..] => {
                    return format!("{}/48", Ipv6Addr::new(first, second, third, 0, 0, 0, 0, 0));
                }
            }
        }
    };
    format!("{}/24", Ipv4Addr::from_bits(ipv4 & !0xff))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_of_a_mailbox_have_one_key() {
        for (expected, variants) in [
            ("eve@example.com", "Eve@Example.COM eve+1@example.com eve+a+b@example.com eve=1@example.com"),
            ("eve@example.com", "eve%localhost@example.com localhost!eve+1@example.com"),
            ("e.ve@example.com", "e.ve@example.com"),
            ("eve-1@example.com", "eve-1@example.com"),
            (
                "eve@gmail.com",
                "e.v.e@gmail.com E.ve+a.b@googlemail.com eve+1%a.net@gmail.com eve+a!b@gmail.com",
            ),
            ("ann@evil.example", "ann%gmail.com@evil.example"),
            ("ann@yandex.evil.example", "ann@yandex.evil.example"),
            ("eve@icloud.com", "eve@me.com eve+1@mac.com"),
            ("eve@proton.me", "e_v-e@pm.me e.ve+1@protonmail.com"),
            ("eve@yandex.ru", "e.ve@ya.ru e-ve@yandex.com"),
            ("eve@yahoo.co.uk", "eve-1@yahoo.co.uk"),
            ("eve@fastmail.com", "anything@eve.fastmail.com eve+1@fastmail.com"),
        ] {
            for variant in variants.split(' ') {
                assert_eq!(mailbox(&variant.parse().unwrap()), expected, "{variant}");
            }
        }
    }

    #[test]
    fn addresses_of_a_network_have_one_key() {
        for (expected, addresses) in [
            ("192.0.2.0/24", "192.0.2.1 192.0.2.255 ::ffff:192.0.2.7"),
            ("192.0.2.0/24", "2002:c000:207::1 64:ff9b::192.0.2.9 2001:0:4136:e378:8000:63bf:3fff:fdd2"),
            ("192.0.3.0/24", "192.0.3.1"),
            ("2001:db8:1::/48", "2001:db8:1::1 2001:db8:1:ffff:1:2:3:4"),
            ("2001:db8:2::/48", "2001:db8:2::1"),
        ] {
            for address in addresses.split(' ') {
                assert_eq!(network(address.parse().unwrap()), expected, "{address}");
            }
        }
    }
}
