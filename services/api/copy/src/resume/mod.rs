//! Finds the objects that a copy has held back by their marks, and plans the requests that lift the holds.
//!
//! [`plan`] is level-triggered. The caller lists [`RESOURCES`], sends the requests, and starts again until the plan
//! [is done](ResumePlan::is_done). An interrupted caller therefore leaves nothing that the next one does not find.
//!
//! Not here: sending the requests (`cell-server` for a cluster of the fleet, and `client-transfer` for any other).

mod requests;
mod storage;
#[cfg(test)]
mod tests;
mod workloads;

use api_machinery::Document;
use jiff::Timestamp;

use crate::kind::Consent;

pub use requests::{Action, FIELD_MANAGER, RESOURCES, Request, Resource, trim};
pub use workloads::{lift_webhook_gate, resume_work};

/// Chooses the holds to lift. The gate of a workload whose webhooks exist is always lifted.
#[derive(Debug, Clone, Default)]
pub struct ResumeOptions {
    pub consent: Consent,
    /// `None` for the whole cluster.
    pub namespace: Option<String>,
    /// The time at which the caller has begun. A resumed CronJob skips the scheduled times until then.
    pub now: Timestamp,
}

impl ResumeOptions {
    fn includes(&self, namespace: &str) -> bool {
        self.namespace.as_deref().is_none_or(|chosen| chosen == namespace)
    }
}

/// The reason why an object is held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldReason {
    Suspended,
    AwaitsWebhook,
    SharedVolume,
    LostVolume,
}

impl HoldReason {
    /// Returns the name that the REST API shows.
    pub const fn as_str(self) -> &'static str {
        match self {
            HoldReason::Suspended => "Suspended",
            HoldReason::AwaitsWebhook => "AwaitsWebhook",
            HoldReason::SharedVolume => "SharedVolume",
            HoldReason::LostVolume => "LostVolume",
        }
    }
}

/// One hold of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The plural name of the resource.
    pub resource: &'static str,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
    pub reason: HoldReason,
    /// Says what happens to the object, or why it stays held back.
    pub message: String,
}

/// The next step of resuming a cluster.
#[derive(Debug, Default)]
pub struct ResumePlan {
    /// They can be sent in any order.
    pub requests: Vec<Request>,
    /// True if more requests will follow once a controller has caught up.
    pub is_waiting: bool,
    /// The holds that this step and the following ones lift.
    pub resumed: Vec<Finding>,
    /// The holds that stay.
    pub held: Vec<Finding>,
}

impl ResumePlan {
    pub fn is_done(&self) -> bool {
        self.requests.is_empty() && !self.is_waiting
    }

    fn report(&mut self, object: &Document, reason: HoldReason, is_lifted: bool, message: &str) {
        let list = if is_lifted { &mut self.resumed } else { &mut self.held };
        list.extend(Resource::of(object).map(|resource| Finding {
            resource: resource.plural,
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            reason,
            message: message.to_owned(),
        }));
    }
}

/// Plans the next requests. `objects` are those of [`RESOURCES`] in all namespaces, whole or [trimmed](trim).
pub fn plan(objects: &[Document], options: &ResumeOptions) -> ResumePlan {
    let mut plan = ResumePlan::default();
    plan.share_volumes(objects, options);

    // A pod that starts before its claim is replaced would have to be deleted, which its Job would count as a failure.
    let busy_namespaces = plan.replace_lost_volumes(objects, options);
    plan.resume_workloads(objects, options, &busy_namespaces);
    plan.delete_outdated(objects, options);
    plan
}
