//! Size and cost ranges with saturating arithmetic.

/// The estimated minimum and maximum cost, in CEL cost units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CostRange {
    pub min: u64,
    pub max: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SizeRange {
    pub min: u64,
    pub max: u64,
}

pub(super) fn fixed(cost: u64) -> CostRange {
    CostRange { min: cost, max: cost }
}

fn scaled(amount: u64, factor: f64) -> u64 {
    // A float-to-integer cast saturates at `u64::MAX`.
    (amount as f64 * factor).ceil() as u64
}

impl CostRange {
    pub(super) fn add(self, other: CostRange) -> CostRange {
        CostRange { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }
    pub(super) fn times(self, other: CostRange) -> CostRange {
        CostRange { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }
    pub(super) fn factor(self, factor: f64) -> CostRange {
        CostRange { min: scaled(self.min, factor), max: scaled(self.max, factor) }
    }
    pub(super) fn union(self, other: CostRange) -> CostRange {
        CostRange { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

impl SizeRange {
    pub const UNKNOWN: SizeRange = SizeRange { min: 0, max: u64::MAX };

    pub fn fixed(size: u64) -> SizeRange {
        SizeRange { min: size, max: size }
    }
    pub fn add(self, other: SizeRange) -> SizeRange {
        SizeRange { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }
    pub fn times(self, other: SizeRange) -> SizeRange {
        SizeRange { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }
    pub fn factor(self, factor: f64) -> CostRange {
        CostRange { min: scaled(self.min, factor), max: scaled(self.max, factor) }
    }
    pub fn times_cost(self, cost: CostRange) -> CostRange {
        CostRange { min: self.min.saturating_mul(cost.min), max: self.max.saturating_mul(cost.max) }
    }
    pub fn union(self, other: SizeRange) -> SizeRange {
        SizeRange { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}
