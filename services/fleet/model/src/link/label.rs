//! The first label of a link's host name: `LINK--CLUSTER-SUFFIX`.

use base_ids::{ClusterId, Slug};

/// Separates the link's name from the cluster's part. No link's name contains it, so a label splits in only one way.
pub(super) const SEPARATOR: &str = "--";

/// With the longest link name and the suffix, a label has the 63 characters that DNS allows.
const MAX_CLUSTER_NAME_BYTES: usize = 24;

/// Crockford's base 32, which leaves out the letters that look like digits.
const SUFFIX_DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const SUFFIX_LENGTH: u32 = 6;

/// Returns a cluster's part of its links' labels. Each `attempt` gives another one, for the case that it is taken.
pub fn cluster_part(name: &Slug, id: ClusterId, attempt: u32) -> String {
    let name: String = name.as_str().chars().take(MAX_CLUSTER_NAME_BYTES).collect();
    // The last bits of an ID are random.
    let bits = id.as_uuid().as_u128().wrapping_add(attempt.into());
    let digit = |place: u32| char::from(SUFFIX_DIGITS[(bits >> (5 * place)) as usize % SUFFIX_DIGITS.len()]);
    let suffix: String = (0..SUFFIX_LENGTH).map(digit).collect();
    format!("{}-{suffix}", name.trim_end_matches('-'))
}

/// Returns the label of the link `name` in the cluster with this part.
pub fn host_label(name: &Slug, cluster_part: &str) -> String {
    format!("{name}{SEPARATOR}{cluster_part}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostPort;
    use crate::link::MAX_NAME_BYTES;

    #[test]
    fn a_label_has_both_names_and_fits_into_dns() {
        let id: ClusterId = "01938f5e-7c1a-7c3b-9d1f-2b7e00000041".parse().unwrap();
        let label = |link: &str, cluster: &str, attempt: u32| {
            host_label(&link.parse().unwrap(), &cluster_part(&cluster.parse().unwrap(), id, attempt))
        };
        assert_eq!(label("web", "shop", 0), "web--shop-120000");
        assert_eq!(label("web", "shop", 1), "web--shop-220000");

        let longest = label(&"a".repeat(MAX_NAME_BYTES), &"b".repeat(40), 0);
        assert!(longest.len() == 63 && HostPort::is_dns_name(&longest), "{longest}");
    }
}
