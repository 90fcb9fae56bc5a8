//! Pure functions that compute the replica count of each ReplicaSet during a rollout.
//!
//! The rules are upstream's: at most `replicas + maxSurge` pods, at least `replicas - maxUnavailable`
//! available pods, and unhealthy old pods are removed first.
//!
//! Upstream: `pkg/controller/deployment/{rolling,sync}.go`.

use std::collections::HashMap;

use api_machinery::Document;

use crate::convert::int_or_percent;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ReplicaSetSize {
    pub name: String,
    pub replicas: i64,
    pub available: i64,
    /// Pods above `replicas` that the ReplicaSet has not deleted yet.
    pub surplus: i64,
    pub created: i64,
    /// The Deployment's desired replicas when this ReplicaSet was last scaled. `max_replicas` is that plus
    /// the surge.
    pub desired: Option<i64>,
    pub max_replicas: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RolloutLimits {
    pub replicas: i64,
    pub surge: i64,
    pub unavailable: i64,
}

impl RolloutLimits {
    pub fn from_deployment(deployment: &Document) -> RolloutLimits {
        let replicas = deployment.get_i64("spec.replicas").unwrap_or(1);
        if deployment.get_str("spec.strategy.type") == Some("Recreate") {
            return RolloutLimits { replicas, surge: 0, unavailable: 0 };
        }
        let resolve = |field: &str, round_up: bool| {
            let value = deployment.get(&format!("spec.strategy.rollingUpdate.{field}"));
            int_or_percent(value, replicas, round_up).unwrap_or(0).max(0)
        };
        let surge = resolve("maxSurge", true);
        let mut unavailable = resolve("maxUnavailable", false);
        // If both round to zero, the rollout could not progress, so allow one unavailable pod.
        if surge == 0 && unavailable == 0 {
            unavailable = 1;
        }
        RolloutLimits { replicas, surge, unavailable: unavailable.min(replicas.max(1)) }
    }
    pub fn max_replicas(&self) -> i64 {
        self.replicas + self.surge
    }
}

/// Returns the size to which the new ReplicaSet can be scaled now.
pub(super) fn new_size(limits: &RolloutLimits, new: &ReplicaSetSize, old: &[ReplicaSetSize]) -> i64 {
    if new.replicas >= limits.replicas {
        return limits.replicas;
    }
    let total = new.replicas + old.iter().map(|set| set.replicas + set.surplus).sum::<i64>();
    let surge_headroom = limits.max_replicas() - total;
    if surge_headroom <= 0 {
        return new.replicas;
    }
    new.replicas + surge_headroom.min(limits.replicas - new.replicas)
}

/// Returns the old ReplicaSets that can be scaled down now, with their new sizes.
pub(super) fn shrink_old(
    limits: &RolloutLimits,
    new: &ReplicaSetSize,
    old: &[ReplicaSetSize],
) -> Vec<(String, i64)> {
    let total = new.replicas + old.iter().map(|set| set.replicas).sum::<i64>();
    let min_available = limits.replicas - limits.unavailable;
    let new_unavailable = new.replicas - new.available;
    let mut budget = total - min_available - new_unavailable;
    if budget <= 0 {
        return Vec::new();
    }

    let mut sizes: Vec<ReplicaSetSize> = old.to_vec();
    sizes.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    // Remove unavailable pods first, because that does not reduce availability.
    for set in &mut sizes {
        let unhealthy = (set.replicas - set.available).clamp(0, budget);
        set.replicas -= unhealthy;
        budget -= unhealthy;
    }

    let available = new.available + old.iter().map(|set| set.available).sum::<i64>();
    let mut spare = available - min_available;
    for set in &mut sizes {
        if spare <= 0 {
            break;
        }
        let scale_down_count = set.replicas.min(spare);
        set.replicas -= scale_down_count;
        spare -= scale_down_count;
    }

    let original_sizes: HashMap<&str, i64> =
        old.iter().map(|set| (set.name.as_str(), set.replicas)).collect();
    sizes
        .into_iter()
        .filter(|set| original_sizes.get(set.name.as_str()) != Some(&set.replicas))
        .map(|set| (set.name, set.replicas))
        .collect()
}

/// Returns the sizes after a change of `replicas` or while the Deployment is paused. The total changes, and
/// each ReplicaSet keeps its proportion.
pub(super) fn scale_proportionally(
    limits: &RolloutLimits,
    rolling: bool,
    new: Option<&ReplicaSetSize>,
    old: &[ReplicaSetSize],
) -> Vec<(String, i64)> {
    let active: Vec<&ReplicaSetSize> = old.iter().chain(new).filter(|set| set.replicas > 0).collect();
    let single_set = match active.as_slice() {
        [] => new.or_else(|| old.iter().max_by_key(|set| set.created)),
        [item] => Some(*item),
        _ => None,
    };
    if let Some(single_set) = single_set {
        return vec![(single_set.name.clone(), limits.replicas)];
    }

    // The rollout is complete, so scale the old ReplicaSets to zero.
    let saturated = new.is_some_and(|new| {
        new.replicas == limits.replicas
            && new.available == limits.replicas
            && new.desired == Some(limits.replicas)
    });
    if saturated {
        return old.iter().filter(|set| set.replicas > 0).map(|set| (set.name.clone(), 0)).collect();
    }

    if !rolling {
        return Vec::new();
    }

    let total: i64 = active.iter().map(|set| set.replicas).sum();
    let allowed = if limits.replicas > 0 { limits.max_replicas() } else { 0 };
    let to_add = allowed - total;

    let mut order = active;
    // The largest ReplicaSet gets the rounding remainder. Among equal sizes, scale newer ones up first and
    // older ones down first.
    order.sort_by_key(|set| {
        (
            std::cmp::Reverse(set.replicas),
            if to_add > 0 { -set.created } else { set.created },
            set.name.clone(),
        )
    });

    let mut added = 0;
    let mut sizes: Vec<(String, i64)> = Vec::new();
    for set in &order {
        let share = proportional_share(limits, set, to_add, added);
        added += share;
        sizes.push((set.name.clone(), set.replicas + share));
    }
    if let Some(first) = sizes.first_mut() {
        first.1 = (first.1 + to_add - added).max(0);
    }
    sizes
}

fn proportional_share(limits: &RolloutLimits, set: &ReplicaSetSize, to_add: i64, added: i64) -> i64 {
    if to_add == 0 || to_add == added {
        return 0;
    }
    let fraction = if limits.replicas == 0 {
        -set.replicas
    } else {
        let previous_max = set.max_replicas.filter(|max| *max > 0).unwrap_or(set.replicas.max(1));
        let exact = set.replicas as f64 * limits.max_replicas() as f64 / previous_max as f64;
        exact.round() as i64 - set.replicas
    };
    if to_add > 0 { fraction.min(to_add - added) } else { fraction.max(to_add - added) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn size(name: &str, replicas: i64, available: i64) -> ReplicaSetSize {
        ReplicaSetSize { name: name.to_owned(), replicas, available, ..ReplicaSetSize::default() }
    }
    fn limits(replicas: i64, surge: i64, unavailable: i64) -> RolloutLimits {
        RolloutLimits { replicas, surge, unavailable }
    }

    #[test]
    fn limits_round_so_that_rollout_can_progress() {
        for (replicas, surge, unavailable, expected) in [
            (10, json!("25%"), json!("25%"), (3, 2)),
            (1, json!("25%"), json!("25%"), (1, 0)),
            (10, json!(0), json!("1%"), (0, 1)),
            (4, json!(2), json!(10), (2, 4)),
            (0, json!("25%"), json!("25%"), (0, 1)),
        ] {
            let deployment = json!({"spec": {"replicas": replicas, "strategy": {"type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}}});
            let actual = RolloutLimits::from_deployment(&Document::from_value(deployment).unwrap());
            assert_eq!((actual.surge, actual.unavailable), expected, "{replicas} {surge} {unavailable}");
        }
    }

    #[test]
    fn new_set_grows_up_to_the_surge_limit() {
        for (limits, new, old, expected) in [
            (limits(10, 3, 2), size("n", 0, 0), vec![size("o", 10, 10)], 3),
            (limits(10, 3, 2), size("n", 3, 0), vec![size("o", 8, 8)], 5),
            (limits(10, 0, 2), size("n", 0, 0), vec![size("o", 10, 10)], 0),
            (limits(10, 3, 2), size("n", 9, 9), vec![], 10),
            (limits(5, 3, 2), size("n", 9, 9), vec![], 5),
            (limits(3, 1, 0), size("n", 0, 0), vec![], 3),
        ] {
            assert_eq!(new_size(&limits, &new, &old), expected, "{limits:?} {new:?} {old:?}");
        }
    }

    #[test]
    fn old_sets_shrink_only_as_far_as_availability_allows() {
        for (limits, new, old, expected) in [
            (limits(10, 3, 2), size("n", 3, 0), vec![size("o", 10, 10)], vec![("o", 8)]),
            (limits(10, 3, 2), size("n", 3, 3), vec![size("o", 8, 8)], vec![("o", 5)]),
            (limits(10, 3, 2), size("n", 5, 0), vec![size("o", 8, 8)], vec![]),
            (limits(10, 3, 0), size("n", 3, 0), vec![size("o", 10, 10)], vec![]),
            (limits(10, 0, 2), size("n", 0, 0), vec![size("o", 10, 5)], vec![("o", 8)]),
            (limits(3, 1, 0), size("n", 3, 3), vec![size("o", 1, 1)], vec![("o", 0)]),
            (limits(3, 1, 0), size("n", 1, 0), vec![size("o", 3, 3)], vec![]),
        ] {
            let expected: Vec<(String, i64)> = expected.into_iter().map(|(n, s)| (n.to_owned(), s)).collect();
            assert_eq!(shrink_old(&limits, &new, &old), expected, "{limits:?} {new:?} {old:?}");
        }
    }

    #[test]
    fn a_rollout_ends_and_never_breaks_its_limits() {
        for (replicas, surge, unavailable) in
            [(10, 3, 2), (3, 1, 0), (3, 0, 1), (1, 1, 0), (7, 7, 7), (50, 1, 1)]
        {
            let limits = limits(replicas, surge, unavailable);
            let mut new = size("n", 0, 0);
            let mut old = vec![size("o", replicas, replicas)];
            let mut rounds = 0;
            while new.replicas != replicas || old[0].replicas != 0 {
                new.replicas = new_size(&limits, &new, &old);
                for (_, to) in shrink_old(&limits, &new, &old) {
                    old[0].replicas = to;
                    old[0].available = old[0].available.min(to);
                }
                assert!(new.replicas + old[0].replicas <= replicas + surge);
                assert!(new.available + old[0].available >= replicas - unavailable);
                // One more pod becomes available each round.
                new.available = (new.available + 1).min(new.replicas);
                rounds += 1;
                assert!(rounds < 500, "rollout with {limits:?} did not finish");
            }
        }
    }

    #[test]
    fn rescaling_keeps_proportions() {
        let make_set = |name: &str, replicas: i64, created: i64, max: i64| ReplicaSetSize {
            max_replicas: Some(max),
            created,
            ..size(name, replicas, replicas)
        };

        for (limits, new, old, expected) in [
            // Scaling from 10 to 15 during a rollout raises the total from 13 to 18, so 5 and 8 become 7 and
            // 11.
            (
                limits(15, 3, 2),
                make_set("n", 5, 2, 13),
                vec![make_set("o", 8, 1, 13)],
                vec![("o", 11), ("n", 7)],
            ),
            (
                limits(0, 3, 2),
                make_set("n", 5, 2, 13),
                vec![make_set("o", 8, 1, 13)],
                vec![("o", 0), ("n", 0)],
            ),
            (limits(5, 0, 2), make_set("n", 0, 2, 10), vec![make_set("o", 8, 1, 10)], vec![("o", 5)]),
            (limits(5, 0, 2), make_set("n", 0, 2, 10), vec![make_set("o", 0, 1, 10)], vec![("n", 5)]),
        ] {
            let expected: Vec<(String, i64)> = expected.into_iter().map(|(n, s)| (n.to_owned(), s)).collect();
            assert_eq!(scale_proportionally(&limits, true, Some(&new), &old), expected, "{limits:?}");
        }
    }
}
