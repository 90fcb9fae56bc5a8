//! Cores in use, from two readings of a CPU counter. The readings are those of earlier requests.

use std::collections::HashMap;
use std::time::Duration;

/// The shortest time that a rate is taken over: five periods of a CPU quota.
pub const SHORTEST: Duration = Duration::from_millis(500);

/// However often it is asked for, a rate comes to span this much; cAdvisor's interval.
const USUAL: Duration = Duration::from_secs(10);

/// An older reading says nothing of the present.
const LONGEST: Duration = Duration::from_secs(90);

/// The older and the newer reading of each cgroup.
#[derive(Debug, Default)]
pub struct Rates(HashMap<String, [Reading; 2]>);

#[derive(Debug, Clone, Copy)]
struct Reading {
    at: Duration,
    cpu_ns: u64,
}

impl Rates {
    /// Takes in the counters of all cgroups, and gives nanocores for those that have been known for long enough.
    pub fn update<'a>(
        &mut self,
        counters: impl Iterator<Item = (&'a str, u64)>,
        at: Duration,
    ) -> HashMap<String, u64> {
        let before = std::mem::take(&mut self.0);
        let mut rates = HashMap::new();
        for (path, cpu_ns) in counters {
            let (now, age) = (Reading { at, cpu_ns }, |reading: Reading| at.saturating_sub(reading.at));
            let [older, newer] = match before.get(path).copied() {
                Some([_, newer]) if age(newer) > LONGEST || cpu_ns < newer.cpu_ns => [now, now],
                Some([_, newer]) if age(newer) >= USUAL => [newer, now],
                known => known.unwrap_or([now, now]),
            };
            self.0.insert(path.to_owned(), [older, newer]);
            if age(older) >= SHORTEST {
                rates.insert(
                    path.to_owned(),
                    ((cpu_ns - older.cpu_ns) as f64 / age(older).as_secs_f64()) as u64,
                );
            }
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_spans_neither_too_little_nor_too_much() {
        let mut rates = Rates::default();
        for (second, cpu_ns, expected, why) in [
            (0, 1000, None, "the first reading"),
            (1, 1100, Some(100), "since then"),
            (10, 1500, Some(50), "still since then"),
            (25, 1650, Some(10), "since second 10"),
            (26, 1820, Some(20), "not over one second"),
            (27, 5, None, "the cgroup was recreated"),
            (500, 900, None, "the last reading is too old"),
        ] {
            let found = rates.update([("a", cpu_ns)].into_iter(), Duration::from_secs(second));
            assert_eq!(found.get("a").copied(), expected, "{why}");
        }
    }
}
