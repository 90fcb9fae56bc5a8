//! Approves node CertificateSigningRequests, signs approved requests, and deletes old ones.
//!
//! `policy` alone defines the automatic approvals. A node gets its own client certificate, first with a
//! bootstrap token and later with its current certificate. It also gets a serving certificate for its name
//! and its private addresses. As upstream, RBAC decides on client certificates, through a
//! SubjectAccessReview for `nodeclient` and `selfnodeclient`.
//!
//! Upstream: `pkg/controller/certificates`.

pub(crate) mod pod_requests;
mod policy;
pub(crate) mod trust_bundle;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use api_machinery::{Document, Gvr};
use api_reconcile::{ReconcileAction, ReconcilePlan, ReviewSubject};
use base_clock::{Timestamp, rfc3339};
use ipnet::IpNet;
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::cluster::network::ClusterNetwork;
use crate::controller::{ActionResult, ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::pending_work::TimerKind;

use policy::{
    API_CLIENT_SIGNER, ApprovalDecision, ApprovalPermission, KUBELET_CLIENT, KUBELET_SERVING, LEGACY_SIGNER,
    ServingContext,
};

#[derive(Default)]
pub struct CsrController {
    network: ClusterNetwork,
    unsignable: HashMap<ObjectKey, String>,
    /// The requests that were not approved at their last reconcile. Only these depend on nodes.
    unapproved: HashSet<ObjectKey>,
    /// The IP addresses that each node reports. Every serving request is compared with all of them.
    node_addresses: HashMap<Box<str>, Vec<IpAddr>>,
    /// SubjectAccessReview results since the request was last reconciled, as (subresource, allowed). They are
    /// used only once, because a later role binding can change the result.
    reviewed: HashMap<ObjectKey, Vec<(&'static str, bool)>>,
}

/// Retention of finished requests. This value and `PENDING_RETENTION` are the same as upstream.
const FINISHED_RETENTION: Duration = Duration::from_secs(3600);
/// Interval between access reviews of a request that is not authorized. Its role binding may be created
/// later.
const REVIEW_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const PENDING_RETENTION: Duration = Duration::from_secs(24 * 3600);

impl CsrController {
    pub fn new(network: ClusterNetwork) -> CsrController {
        CsrController { network, ..CsrController::default() }
    }
}

impl Controller for CsrController {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::Stored
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SIGNING_REQUESTS, res::NODES, res::NAMESPACES, res::SERVICES, res::SERVICE_CIDRS]
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if change.resource == res::SIGNING_REQUESTS {
            enqueue(ObjectKey::for_object(res::SIGNING_REQUESTS, change.object));
            return;
        }
        // The other resources only restrict approvals. They are listed so that none is given before they are synced.
        if change.resource != res::NODES {
            return;
        }
        // A serving certificate can be approved only after its node has reported its addresses, and no other node
        // has them.
        let name = &change.object.header.name;
        let before = self.node_addresses.remove(name);
        if change.kind != ChangeKind::Deleted {
            self.node_addresses
                .insert(name.clone(), parse_list(change.object.field("status.addresses"), "/address"));
        }
        if before.as_ref() != self.node_addresses.get(name) {
            self.unapproved.iter().cloned().for_each(enqueue);
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        self.unapproved.remove(key);
        let Some(object) = cache.get_by_key(key) else {
            self.unsignable.remove(key);
            self.reviewed.remove(key);
            return ReconcilePlan::empty();
        };

        let resource = cache.catalog().get(res::SIGNING_REQUESTS);
        let Some(document) = convert::document(resource, object) else { return ReconcilePlan::empty() };
        let conditions = document.get_array("status.conditions").to_vec();
        let has_condition = |kind: &str| convert::condition(&conditions, kind).is_some();
        let is_finished = has_condition("Denied")
            || has_condition("Failed")
            || document.get_str("status.certificate").is_some_and(|c| !c.is_empty());

        let since = conditions
            .iter()
            .filter_map(|signer_name| convert::parse_time(signer_name.get("lastUpdateTime")))
            .max();
        let since = since.unwrap_or(object.header.created);
        let retention = if is_finished { FINISHED_RETENTION } else { PENDING_RETENTION };
        let age = u64::try_from(convert::seconds_between(since, now.wall)).unwrap_or(0);
        if age >= retention.as_secs() {
            return ReconcilePlan::from_actions(vec![ReconcileAction::Delete(convert::delete_request(
                cache,
                res::SIGNING_REQUESTS,
                object,
            ))]);
        }

        let mut plan = ReconcilePlan::empty();
        plan.requeue_within(retention.saturating_sub(Duration::from_secs(age)));
        if is_finished {
            return plan;
        }

        let update = |subresource: &'static str, document: Document| ReconcileAction::Update {
            gvr: resource.gvr.clone(),
            subresource: Some(subresource),
            object: document,
        };

        if !has_condition("Approved") {
            self.unapproved.insert(key.clone());
            let approval_message =
                match policy::evaluate(&document, |node| serving_context(cache, self, node)) {
                    ApprovalDecision::Undecided => None,
                    ApprovalDecision::Approve(message) => Some(message),
                    ApprovalDecision::CheckAccess(permissions) => match self.reviewed.remove(key) {
                        None => {
                            plan.actions.extend(
                                permissions
                                    .iter()
                                    .map(|permission| access_review(&document, permission.subresource)),
                            );
                            return plan;
                        }
                        Some(results) => {
                            plan.requeue_within(REVIEW_RETRY_INTERVAL);
                            let allowed = |permission: &&ApprovalPermission| {
                                results.contains(&(permission.subresource, true))
                            };
                            permissions.iter().find(allowed).map(|permission| permission.message)
                        }
                    },
                };

            if let Some(message) = approval_message {
                plan.push(update(
                    "approval",
                    with_condition(document, "Approved", "AutoApproved", message, now.wall),
                ));
            }
            return plan;
        }

        let signer = document.get_str("spec.signerName").unwrap_or_default();
        let Some(profile) = [KUBELET_CLIENT, KUBELET_SERVING, API_CLIENT_SIGNER, LEGACY_SIGNER]
            .into_iter()
            .find(|signer_name| *signer_name == signer)
        else {
            return plan;
        };

        let signing_error = self.unsignable.get(key).cloned().or_else(|| policy::validation_error(&document));
        plan.push(match signing_error {
            Some(message) => update(
                "status",
                with_condition(document, "Failed", "SignerValidationFailure", &message, now.wall),
            ),
            None => ReconcileAction::Sign { object: document, profile },
        });
        plan
    }

    fn on_result(&mut self, key: &ObjectKey, result: &ActionResult) {
        match result {
            ActionResult::SignFailed { message } => {
                drop(self.unsignable.insert(key.clone(), message.clone()))
            }
            ActionResult::Reviewed { subresource, allowed } => {
                self.reviewed.entry(key.clone()).or_default().push((subresource, *allowed));
            }
            ActionResult::Verified { .. }
            | ActionResult::Discovered(_)
            | ActionResult::Purged { .. }
            | ActionResult::Counted { .. }
            | ActionResult::Read { .. } => {}
        }
    }
}

/// Collects the state that limits a node's serving certificate. Returns `None` if the node does not exist.
fn serving_context(cache: &InformerCache, controller: &CsrController, name: &str) -> Option<ServingContext> {
    let CsrController { network, node_addresses, .. } = controller;
    let mut context = ServingContext {
        reported: node_addresses.get(name)?.iter().copied().collect(),
        taken: vec![network.pod_range.into(), network.ipv6_pod_range().into()],
        namespaces: cache.all(res::NAMESPACES).map(|namespace| namespace.header.name.to_string()).collect(),
        services: Vec::new(),
    };
    for service_cidr in cache.all(res::SERVICE_CIDRS) {
        context.taken.extend(parse_list::<IpNet>(service_cidr.field("spec.cidrs"), ""));
    }
    for (_, addresses) in node_addresses.iter().filter(|(other, _)| ***other != *name) {
        context.taken.extend(addresses.iter().copied().map(IpNet::from));
    }
    for service in cache.all(res::SERVICES) {
        let namespace = service.header.namespace.as_deref().unwrap_or_default();
        context.services.push((service.header.name.to_string(), namespace.to_owned()));
        let mut addresses = parse_list::<IpAddr>(service.field("spec.externalIPs"), "");
        addresses.extend(parse_list::<IpAddr>(service.field("status.loadBalancer.ingress"), "/ip"));
        context.taken.extend(addresses.into_iter().map(IpNet::from));
    }
    Some(context)
}

/// Parses the string at `pointer` in each item of a JSON list, and skips the items that have no valid one.
fn parse_list<T: std::str::FromStr>(list: Option<Value>, pointer: &str) -> Vec<T> {
    let items = list.iter().filter_map(Value::as_array).flatten();
    items.filter_map(|item| item.pointer(pointer)?.as_str()?.parse().ok()).collect()
}

/// Builds a SubjectAccessReview that checks whether the requester may `create` the subresource.
fn access_review(request: &Document, subresource: &'static str) -> ReconcileAction {
    let text = |path: &str| request.get_str(path).unwrap_or_default().to_owned();
    let groups = request.get_array("spec.groups").iter().filter_map(Value::as_str).map(str::to_owned);
    ReconcileAction::ReviewAccess {
        user: ReviewSubject {
            name: text("spec.username"),
            uid: text("spec.uid"),
            groups: groups.collect(),
            extra: request.get("spec.extra").cloned().unwrap_or_default(),
        },
        gvr: Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests"),
        verb: "create",
        subresource,
    }
}

fn with_condition(
    mut document: Document,
    kind: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Document {
    let mut conditions = document.get_array("status.conditions").to_vec();
    conditions.push(json!({
        "type": kind, "status": "True", "reason": reason, "message": message,
        "lastUpdateTime": rfc3339(now), "lastTransitionTime": rfc3339(now),
    }));
    document.set("status.conditions", Value::Array(conditions));
    document
}

#[cfg(test)]
mod tests;
