//! The annotations that limit a pod's traffic, which no API server validates.
//!
//! containerd reads them when it makes a sandbox and again when it stops one. A value that it refuses leaves a sandbox
//! that can never be stopped, and a pod that can never be deleted. So it gets plain numbers in its range, or no sandbox.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use api_machinery::Quantity;

const ANNOTATIONS: [&str; 2] = ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

/// What containerd takes.
const BITS_PER_SECOND: RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;

/// Writes the limits among a sandbox's annotations as plain numbers, or says which is wrong.
pub fn normalise(annotations: &mut HashMap<String, String>) -> Result<(), String> {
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
    fn the_runtime_gets_only_rates_that_it_takes() {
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
                let mut all = HashMap::from([(key.to_owned(), text.to_owned())]);
                assert_eq!(normalise(&mut all).ok().map(|()| all[key].as_str()), expected, "{text}");
            }
        }
    }
}
