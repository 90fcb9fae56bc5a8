//! What to do about one device, node by node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_reconcile::{Action, Plan};
use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use super::Unwanted;
use crate::catalog::res;
use crate::controller::Key;
use crate::convert;
use crate::draft::{Draft, create};
use crate::world::World;

/// A kubelet without it attaches its volumes itself.
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const ATTACHED: &str = "status.volumesAttached";
/// How long a node that is not Ready, or gone, may keep a device that it may have mounted: upstream's.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(360);
/// Pods that one Event names.
const PODS_NAMED: usize = 10;

pub(super) struct Device<'a> {
    pub name: &'a str,
    pub driver: &'a str,
    pub handle: &'a str,
    /// Every node that needs it, has it or lists it.
    pub nodes: BTreeMap<Arc<str>, Option<Demand>>,
}

/// Why a node needs a device.
pub(super) struct Demand {
    pub volume: Arc<str>,
    /// The volume's access modes allow several nodes.
    pub is_shared: bool,
    pub pods: Vec<Key>,
}

impl Device<'_> {
    /// The plan, and `before` brought up to date.
    pub fn plan(&self, world: &World, before: &Unwanted, now: Duration) -> (Plan, Unwanted) {
        let (mut plan, mut unwanted) = (Plan::nothing(), Unwanted::new());
        // An attachment counts until it is gone: only then has the driver detached.
        let mut holder = self.nodes.keys().find(|node| self.attachment(world, node).is_some());
        for (name, demand) in &self.nodes {
            let node = Draft::named(world, res::NODES, name);
            if node.as_ref().is_some_and(|node| node.annotation(MANAGED).is_none()) {
                continue;
            }
            let attachment = self.attachment(world, name);
            let exists = attachment.is_some();
            match (attachment.filter(|one| !world.is_deleting(one.object)), demand, node) {
                (Some(attachment), Some(demand), Some(node)) => {
                    plan.actions.extend(self.report(world, &attachment, demand, node));
                }
                (Some(attachment), _, node) => {
                    let since = before.get(name).copied().unwrap_or(now);
                    unwanted.insert(name.clone(), since);
                    self.detach(world, &attachment, node, now.saturating_sub(since), &mut plan);
                }
                (None, demand, Some(mut node)) => {
                    if self.list(&mut node, false) {
                        plan.push(node.update_status());
                    }
                    let Some(demand) = demand.as_ref().filter(|_| !exists) else { continue };
                    if let Some(holder) = holder.filter(|_| !demand.is_shared) {
                        plan.actions.extend(demand.tell(world, |pod| self.refusal(demand, holder, pod)));
                        continue;
                    }
                    holder = Some(name);
                    let attachment = json!({
                        "metadata": {"name": self.attachment_name(name)},
                        "spec": {"attacher": self.driver, "nodeName": name, "source": {"persistentVolumeName": demand.volume}},
                    });
                    plan.push(create(world, res::ATTACHMENTS, attachment));
                }
                (None, _, None) => {}
            }
        }
        (plan, unwanted)
    }

    /// Passes on what the attacher says, to the kubelet and to people.
    fn report(
        &self,
        world: &World,
        attachment: &Draft<'_>,
        demand: &Demand,
        mut node: Draft<'_>,
    ) -> Vec<Action> {
        let is_attached = attachment.get("status.attached").is_some_and(|attached| attached == true);
        let (volume, mut actions) = (&demand.volume, Vec::new());
        if self.list(&mut node, is_attached) {
            actions.push(node.update_status());
            if is_attached {
                let message = format!("AttachVolume.Attach succeeded for volume {volume:?} ");
                actions.extend(demand.tell(world, |pod| pod.normal("SuccessfulAttachVolume", &message)));
            }
        }
        if let Some(why) = attachment.get_str("status.attachError.message").filter(|_| !is_attached) {
            let message = format!("AttachVolume.Attach failed for volume {volume:?} : {why}");
            actions.extend(demand.tell(world, |pod| pod.warning("FailedAttachVolume", &message)));
        }
        actions
    }

    fn detach(
        &self,
        world: &World,
        attachment: &Draft<'_>,
        node: Option<Draft<'_>>,
        waited: Duration,
        plan: &mut Plan,
    ) {
        let may_be_mounted = node.as_ref().is_none_or(|node| {
            node.get_array("status.volumesInUse").iter().any(|used| used == self.name)
                && !node.get_array("spec.taints").iter().any(|taint| taint["key"] == OUT_OF_SERVICE)
        });
        if may_be_mounted {
            let ready = node
                .as_ref()
                .and_then(|node| convert::condition(node.get_array("status.conditions"), "Ready"));
            if ready.is_some_and(|ready| ready["status"] == "True") {
                return;
            }
            if waited < UNMOUNT_TIMEOUT {
                return plan.again(UNMOUNT_TIMEOUT - waited);
            }
        }
        // Written even if nothing changes: it fails if the kubelet has taken the device into use since.
        if let Some(mut node) = node {
            self.list(&mut node, false);
            plan.push(node.update_status());
        }
        plan.push(Action::Delete(convert::deletion(world, res::ATTACHMENTS, attachment.object)));
    }

    /// Why `pod` waits. Pods of other namespaces are not its business, and are only counted.
    fn refusal(&self, demand: &Demand, holder: &str, pod: &Draft<'_>) -> Action {
        let users = self.nodes.get(holder).and_then(Option::as_ref).map_or(&[][..], |held| &held.pods);
        let near = users.iter().take(PODS_NAMED).filter(|user| *user.namespace == *pod.namespace());
        let near: Vec<&str> = near.map(|user| &*user.name).collect();
        let why = match (users.len(), near.len()) {
            (0, _) => "exclusively attached to one node and can't be attached to another".to_owned(),
            (count, 0) => format!("used by {count} pod(s) in different namespaces"),
            _ => format!("used by pod(s) {}", near.join(", ")),
        };
        let message = format!("Multi-Attach error for volume {:?} Volume is already {why}", demand.volume);
        pod.warning("FailedAttachVolume", message)
    }

    /// Puts the device on the node's list of what is attached, or takes it off. Whether that changed anything.
    fn list(&self, node: &mut Draft<'_>, is_attached: bool) -> bool {
        let mut listed = node.get_array(ATTACHED).to_vec();
        if listed.iter().any(|one| one["name"] == self.name) == is_attached {
            return false;
        }
        listed.retain(|one| one["name"] != self.name);
        listed.extend(is_attached.then(|| json!({"name": self.name, "devicePath": ""})));
        node.set(ATTACHED, listed);
        true
    }

    fn attachment<'w>(&self, world: &'w World, node: &str) -> Option<Draft<'w>> {
        Draft::named(world, res::ATTACHMENTS, &self.attachment_name(node))
    }

    /// Kubelets compute the same name. Attachments of any other are not this controller's.
    fn attachment_name(&self, node: &str) -> String {
        format!("csi-{}", hex::encode(digest(&SHA256, [self.handle, self.driver, node].concat().as_bytes())))
    }
}

impl Demand {
    fn tell(&self, world: &World, event: impl Fn(&Draft<'_>) -> Action) -> Vec<Action> {
        self.pods.iter().filter_map(|pod| Some(event(&Draft::at(world, pod)?))).collect()
    }
}
