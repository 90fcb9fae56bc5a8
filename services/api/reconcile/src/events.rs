//! Which Events are written, and how repeats are counted.
//!
//! As client-go's `EventCorrelator`: the same Event again raises the count of the first; from the tenth message of
//! one reason on, they are combined in one Event; and a source has a burst of 25 Events of each type for one object,
//! then one every five minutes. The memory is bounded, and empty in a tenant that has had none.
//!
//! Not here: writing them.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The object an Event is about.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Regarding {
    pub api_version: String,
    pub kind: String,
    pub namespace: Option<String>,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EventText {
    /// `Warning`, else `Normal`.
    pub warning: bool,
    pub reason: &'static str,
    pub message: String,
    pub action: &'static str,
}

impl EventText {
    pub fn normal(reason: &'static str, message: impl Into<String>) -> EventText {
        EventText { warning: false, reason, message: message.into(), action: "" }
    }
    pub fn warning(reason: &'static str, message: impl Into<String>) -> EventText {
        EventText { warning: true, reason, message: message.into(), action: "" }
    }
    pub fn action(mut self, action: &'static str) -> EventText {
        self.action = action;
        self
    }
}

/// The Event object to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recorded {
    /// The `id` of its first occurrence.
    pub id: u64,
    /// Occurrences so far, dropped ones included.
    pub count: u32,
    pub message: String,
}

/// What has been said about which object.
#[derive(Debug, Default)]
pub struct Correlator {
    /// Two generations: whatever is not used while `recent` fills up is forgotten.
    recent: HashMap<u64, History>,
    older: HashMap<u64, History>,
    /// Texts are known by hash, since tenants choose their length.
    hasher: RandomState,
}

/// Of one source, object and type.
#[derive(Debug)]
struct History {
    /// When the burst will be whole again.
    refilled_at: Duration,
    reasons: Vec<Similar>,
}

#[derive(Debug)]
struct Similar {
    reason: &'static str,
    last: Duration,
    series: Vec<Series>,
}

#[derive(Debug)]
struct Series {
    /// `None` for the combined one.
    message: Option<u64>,
    id: u64,
    count: u32,
}

impl Correlator {
    /// Histories per generation. A repeat of a forgotten Event is written anew: that costs an object, not truth.
    const REMEMBERED: usize = 512;
    const BURST: u32 = 25;
    const REFILL: Duration = Duration::from_secs(300);
    /// Messages of one reason that get an Event of their own, until the reason has been quiet for `SIMILAR_FOR`.
    const DISTINCT: usize = 9;
    const SIMILAR_FOR: Duration = Duration::from_secs(600);

    /// Takes in the occurrence `id`. `None` when the object has had too many.
    pub fn record(
        &mut self,
        source: &str,
        regarding: &Regarding,
        text: &EventText,
        id: u64,
        now: Duration,
    ) -> Option<Recorded> {
        let key = self.hasher.hash_one((source, &regarding.name, &regarding.uid, text.warning));
        let mut message = Some(self.hasher.hash_one(&text.message));
        if self.recent.len() >= Self::REMEMBERED {
            self.older = std::mem::take(&mut self.recent);
        }
        let fresh = History { refilled_at: now, reasons: Vec::new() };
        let history = self.recent.entry(key).or_insert_with(|| self.older.remove(&key).unwrap_or(fresh));
        let fresh = Similar { reason: text.reason, last: now, series: Vec::new() };
        let similar = find_or_push(&mut history.reasons, |one| one.reason == text.reason, fresh);
        if now.saturating_sub(similar.last) > Self::SIMILAR_FOR {
            similar.series.retain(|one| one.message == message);
        }
        similar.last = now;
        if similar.series.len() >= Self::DISTINCT && similar.series.iter().all(|one| one.message != message) {
            message = None;
        }
        let series =
            find_or_push(&mut similar.series, |one| one.message == message, Series { message, id, count: 0 });
        series.count = series.count.saturating_add(1);
        let refilled_at = history.refilled_at.max(now) + Self::REFILL;
        if refilled_at > now + Self::REFILL * Self::BURST {
            return None;
        }
        history.refilled_at = refilled_at;
        let prefix = if message.is_none() { "(combined from similar events): " } else { "" };
        Some(Recorded { id: series.id, count: series.count, message: format!("{prefix}{}", text.message) })
    }
}

fn find_or_push<T>(list: &mut Vec<T>, is_it: impl Fn(&T) -> bool, fresh: T) -> &mut T {
    let at = list.iter().position(is_it).unwrap_or_else(|| {
        list.reserve_exact(1);
        list.push(fresh);
        list.len() - 1
    });
    &mut list[at]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second is the occurrence's id too.
    fn say(correlator: &mut Correlator, uid: &str, text: EventText, second: u64) -> String {
        let regarding = Regarding {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            namespace: Some("default".to_owned()),
            name: "web".to_owned(),
            uid: uid.to_owned(),
            resource_version: "1".to_owned(),
        };
        let recorded = correlator.record("test", &regarding, &text, second, Duration::from_secs(second));
        recorded.map_or("dropped".to_owned(), |one| format!("#{} x{} {}", one.id, one.count, one.message))
    }

    #[test]
    fn repeats_are_counted_and_floods_are_cut() {
        let (mut all, text) = (Correlator::default(), || EventText::normal("Pulled", "m"));
        for count in 1..=25 {
            assert_eq!(say(&mut all, "a", text(), 0), format!("#0 x{count} m"));
        }
        assert_eq!(say(&mut all, "a", text(), 299), "dropped");
        assert_eq!(say(&mut all, "b", text(), 299), "#299 x1 m", "another object");
        assert_eq!(say(&mut all, "a", EventText::warning("Failed", "w"), 299), "#299 x1 w", "another type");
        assert_eq!(say(&mut all, "a", text(), 300), "#0 x27 m");
        assert_eq!(say(&mut all, "a", text(), 301), "dropped");
        assert_eq!(say(&mut all, "a", text(), 2000), "#0 x29 m");
    }

    #[test]
    fn the_tenth_message_of_a_reason_is_combined() {
        let (mut all, text) =
            (Correlator::default(), |at: u64| EventText::normal("Created", format!("p{at}")));
        for at in 1..=9 {
            assert_eq!(say(&mut all, "a", text(at), at), format!("#{at} x1 p{at}"));
        }
        assert_eq!(say(&mut all, "a", text(10), 10), "#10 x1 (combined from similar events): p10");
        assert_eq!(say(&mut all, "a", text(11), 610), "#10 x2 (combined from similar events): p11");
        assert_eq!(say(&mut all, "a", text(12), 1211), "#1211 x1 p12", "after ten quiet minutes");
    }

    #[test]
    fn memory_is_bounded_and_keeps_what_is_in_use() {
        let (mut all, text) = (Correlator::default(), || EventText::normal("Scheduled", "m"));
        for at in 0..5000 {
            say(&mut all, &at.to_string(), text(), 0);
            assert_eq!(say(&mut all, "busy", text(), 0) == "dropped", at >= 25);
        }
        assert!(all.recent.len() + all.older.len() <= 2 * Correlator::REMEMBERED);
    }
}
