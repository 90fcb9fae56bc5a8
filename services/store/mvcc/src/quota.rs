//! How much one tenant may store, and when somebody should hear of it.
//!
//! Commands are refused when they are applied, so every replica and every replay must know the same quota at the
//! same entry. A tenant's own quota is therefore an entry of its key space, not configuration.

use crate::wire::{Reader, Writer};
use crate::{Expect, Key, Op, Rejected, Usage, Value};

/// This part of the quota is there beyond it, for changes to what exists.
const RESERVE: u64 = 16;
/// What leads to a delete may grow by so many bytes, as a mark or a condition does, until usage is twice the quota:
/// the reserve may be used up, or the quota lowered. An entry can be on its way out for ever, hence the bounds.
const MARK_BYTES: i128 = 4096;
/// An alarm is on while no more than this part of a quota is left: early enough to act before anything is refused.
const ALARM: u64 = 10;

/// Bounds on live entries. What would add beyond either is refused; reads and deletes never are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub bytes: u64,
    pub keys: u64,
}

/// Which quotas are nine tenths used, or more. It follows from usage: there is nothing to disarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    pub bytes: bool,
    pub keys: bool,
}

/// What a command would do to usage.
#[derive(Default)]
pub(crate) struct Growth {
    pub(crate) bytes: i128,
    pub(crate) keys: i128,
    /// Whether it names a key that is not there.
    pub(crate) adds: bool,
    pub(crate) leads_to_delete: bool,
}

impl Quota {
    /// The internal collection with a tenant's own quota. No quota refuses a write to it.
    pub const COLLECTION: &str = "_quota";
    pub(crate) const NAME: &str = "store";

    /// The op that makes this the tenant's quota, in the place of what [`crate::Limits`] say.
    pub fn to_op(self) -> Op {
        let mut to = Writer::default();
        to.number(self.bytes);
        to.number(self.keys);
        let key = Key::new(Quota::COLLECTION, Quota::NAME);
        let value = Value { body: to.finish().into(), ..Value::default() };
        Op::Put { key, value, expect: Expect::Any, expires_at_ms: None, shared: false }
    }

    /// The alarms that are on at `usage`.
    pub fn alarms(self, usage: Usage) -> Alarms {
        let near = |used: u64, quota: u64| used >= quota - quota / ALARM;
        Alarms { bytes: near(usage.bytes, self.bytes), keys: near(usage.keys, self.keys) }
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Quota> {
        let mut from = Reader::new(body);
        Some(Quota { bytes: from.number().ok()?, keys: from.number().ok()? })
    }

    /// What shrinks or keeps its size is let through even over quota, and so is what changes entries a little, or
    /// nobody could ever clean up: many an upper plane writes into an entry that it is to go.
    pub(crate) fn admit(self, usage: Usage, growth: &Growth) -> Result<(), Rejected> {
        let over =
            |used: u64, more: i128, limit: u64| more > 0 && i128::from(used) + more > i128::from(limit);
        let reserve = match growth {
            Growth { adds: true, .. } => 0,
            Growth { leads_to_delete: true, bytes: ..=MARK_BYTES, .. } => self.bytes,
            _ => self.bytes / RESERVE,
        };
        if over(usage.bytes, growth.bytes, self.bytes.saturating_add(reserve)) {
            return Err(Rejected::OverQuota { used: usage.bytes, quota: self.bytes });
        }
        if over(usage.keys, growth.keys, self.keys) {
            return Err(Rejected::OverKeyQuota { used: usage.keys, quota: self.keys });
        }
        Ok(())
    }
}
