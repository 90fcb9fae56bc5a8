//! The extension points of the scheduling framework, and which plug-in extends which.
//!
//! Source: <https://kubernetes.io/docs/reference/scheduling/config/#extension-points>.

use crate::plugins::Plugin;

/// In the order in which a pod passes them. The names are those of a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Point {
    /// [`crate::is_gated`]
    PreEnqueue,
    /// The scheduler's queue.
    QueueSort,
    /// [`crate::place`] begins here.
    PreFilter,
    Filter,
    /// [`crate::preempt`]
    PostFilter,
    PreScore,
    Score,
    /// [`crate::place`] ends here, with what the scheduler assumes.
    Reserve,
    /// No plug-in that 1.36 turns on extends it, nor `PostBind`.
    Permit,
    /// The scheduler writes claims and volumes, and waits for them.
    PreBind,
    Bind,
    PostBind,
    /// Stands for all that a plug-in extends.
    #[serde(rename = "multiPoint")]
    Multi,
}

impl Plugin {
    pub(crate) fn extends(self, point: Point) -> bool {
        use Point::*;
        let points: &[Point] = match self {
            Plugin::SchedulingGates => &[PreEnqueue],
            Plugin::PrioritySort => &[QueueSort],
            Plugin::NodeUnschedulable | Plugin::NodeName => &[Filter],
            Plugin::TaintToleration => &[Filter, PreScore, Score],
            Plugin::NodeAffinity
            | Plugin::NodeResourcesFit
            | Plugin::PodTopologySpread
            | Plugin::InterPodAffinity => &[PreFilter, Filter, PreScore, Score],
            Plugin::NodePorts
            | Plugin::VolumeRestrictions
            | Plugin::NodeVolumeLimits
            | Plugin::VolumeZone
            | Plugin::NodeDeclaredFeatures => &[PreFilter, Filter],
            Plugin::VolumeBinding => &[PreFilter, Filter, PreScore, Score, Reserve, PreBind],
            Plugin::DynamicResources => &[PreEnqueue, PreFilter, Filter, PostFilter, Score, Reserve, PreBind],
            Plugin::DefaultPreemption => &[PreEnqueue, PostFilter],
            Plugin::NodeResourcesBalancedAllocation => &[PreScore, Score],
            Plugin::ImageLocality => &[Score],
            Plugin::DefaultBinder => &[Bind],
        };
        point == Multi || points.contains(&point)
    }
}
