//! Validates the pod bandwidth annotations, which the API server does not.
//!
//! containerd parses them when it creates a sandbox and again when it stops one. An invalid value leaves a
//! sandbox that can never be stopped and a pod that can never be deleted. The kubelet therefore passes only
//! plain numbers in containerd's range, and otherwise creates no sandbox.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use api_machinery::Quantity;

const ANNOTATIONS: [&str; 2] = ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

/// The range that containerd accepts.
const BITS_PER_SECOND: RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;

/// Rewrites the bandwidth annotations as plain numbers, or returns an error that names the invalid one.
pub fn normalize(annotations: &mut HashMap<String, String>) -> Result<(), String> {
    for key in ANNOTATIONS {
        let Some(text) = annotations.get_mut(key) else { continue };
        let rate = Quantity::parse(text).ok().map(|rate| rate.value());
        let rate = rate.filter(|rate| BITS_PER_SECOND.contains(rate));
        *text = rate.ok_or_else(|| format!("annotation {key} is not a quantity from 1k to 1P"))?.to_string();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_rates_in_containerd_range() {
        for (text, expected) in [
            ("1k", Some("1000")),
            (" 1Mi", Some("1048576")),
            ("1P", Some("1000000000000000")),
            ("999", None),
            ("2P", None),
            ("-1M", None),
            ("10Mbit", None),
            ("", None),
        ] {
            for key in ANNOTATIONS {
                let mut annotations = HashMap::from([(key.to_owned(), text.to_owned())]);
                assert_eq!(
                    normalize(&mut annotations).ok().map(|()| annotations[key].as_str()),
                    expected,
                    "{text}"
                );
            }
        }
    }
}
