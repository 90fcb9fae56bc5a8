//! The extension points of the scheduling framework, and the plug-ins that implement each.
//!
//! Source: <https://kubernetes.io/docs/reference/scheduling/config/#extension-points>.

use crate::plugins::SchedulerPlugin;

/// The extension points in execution order. They deserialize from the names used in a scheduler
/// configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ExtensionPoint {
    /// Implemented by [`crate::is_gated`].
    PreEnqueue,
    /// The scheduler's queue.
    QueueSort,
    /// The first step of [`crate::schedule_pod`].
    PreFilter,
    Filter,
    /// Implemented by [`crate::preempt`].
    PostFilter,
    PreScore,
    Score,
    /// The last step of [`crate::schedule_pod`]. Its result is the state that the scheduler assumes.
    Reserve,
    /// No plug-in that is enabled by default in 1.36 implements `Permit` or `PostBind`.
    Permit,
    /// The scheduler writes claims and volumes, and waits for them.
    PreBind,
    Bind,
    PostBind,
    /// Stands for all extension points that a plug-in implements.
    #[serde(rename = "multiPoint")]
    Multi,
}

impl SchedulerPlugin {
    pub(crate) fn extends(self, point: ExtensionPoint) -> bool {
        use ExtensionPoint::*;
        let points: &[ExtensionPoint] = match self {
            SchedulerPlugin::SchedulingGates => &[PreEnqueue],
            SchedulerPlugin::PrioritySort => &[QueueSort],
            SchedulerPlugin::NodeUnschedulable | SchedulerPlugin::NodeName => &[Filter],
            SchedulerPlugin::TaintToleration => &[Filter, PreScore, Score],
            SchedulerPlugin::NodeAffinity
            | SchedulerPlugin::NodeResourcesFit
            | SchedulerPlugin::PodTopologySpread
            | SchedulerPlugin::InterPodAffinity => &[PreFilter, Filter, PreScore, Score],
            SchedulerPlugin::NodePorts
            | SchedulerPlugin::VolumeRestrictions
            | SchedulerPlugin::NodeVolumeLimits
            | SchedulerPlugin::VolumeZone
            | SchedulerPlugin::NodeDeclaredFeatures => &[PreFilter, Filter],
            SchedulerPlugin::VolumeBinding => &[PreFilter, Filter, PreScore, Score, Reserve, PreBind],
            SchedulerPlugin::DynamicResources => {
                &[PreEnqueue, PreFilter, Filter, PostFilter, Score, Reserve, PreBind]
            }
            SchedulerPlugin::DefaultPreemption => &[PreEnqueue, PostFilter],
            SchedulerPlugin::NodeResourcesBalancedAllocation => &[PreScore, Score],
            SchedulerPlugin::ImageLocality => &[Score],
            SchedulerPlugin::DefaultBinder => &[Bind],
        };
        point == Multi || points.contains(&point)
    }
}
