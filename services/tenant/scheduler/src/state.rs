//! What the scheduler knows: the cluster, and the pods it has just decided about.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::{Gvk, Object};
use api_placement::{Cluster, DeviceKind, NodeFacts, Placement, PodInfo, Seen, Stored};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::waiting::Key;

const POD: Gvk = Gvk::new("", "v1", "Pod");
const NODE: Gvk = Gvk::new("", "v1", "Node");

#[derive(Default)]
pub(crate) struct State {
    pub cluster: Cluster,
    /// Pods that have a node, or are assumed to get one.
    placed: HashMap<Key, Placed>,
    /// Pods that room is being made for, with the node.
    nominated: HashMap<Key, (Arc<PodInfo>, String)>,
}

struct Placed {
    pod: Arc<PodInfo>,
    /// The binding has not been seen yet.
    assumed: bool,
    /// When it was seen first. While it stays, nothing the scheduler cares for changes but labels.
    generation: i64,
}

/// What a change of a pod means.
#[derive(Debug)]
pub(crate) enum Change {
    /// It wants a node.
    Wants(Arc<PodInfo>),
    /// It must not be given one (any more).
    Withdrawn,
    /// It has one.
    Placed(Arc<PodInfo>),
    /// It has one, and is different. Before and after.
    Differs(Arc<PodInfo>, Arc<PodInfo>),
    /// It had one.
    Gone(Arc<PodInfo>),
    Nothing,
}

/// The little that most events are about, read without the rest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Brief<'a> {
    #[serde(borrow)]
    spec: BriefSpec<'a>,
    #[serde(borrow)]
    status: BriefStatus<'a>,
}
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BriefSpec<'a> {
    #[serde(borrow)]
    node_name: Option<Cow<'a, str>>,
}
#[derive(Default, Deserialize)]
#[serde(default)]
struct BriefStatus<'a> {
    #[serde(borrow)]
    phase: Option<Cow<'a, str>>,
}

impl State {
    pub fn saw_pod(&mut self, key: &Key, object: &Object) -> Change {
        let Ok(brief) = serde_json::from_slice::<Brief<'_>>(object.body()) else { return Change::Nothing };
        if matches!(brief.status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return self.lost_pod(key).map_or(Change::Withdrawn, Change::Gone);
        }
        let node = brief.spec.node_name.as_deref().unwrap_or_default();
        let generation = object.header.generation;
        if let Some(known) = self.placed.get_mut(key) {
            // What is decided stays decided until the binding has been answered.
            if known.assumed && node.is_empty() {
                let leaves = object.header.deleting_since.is_some();
                return if leaves { Change::Withdrawn } else { Change::Nothing };
            }
            let unchanged = known.pod.is_deleting == object.header.deleting_since.is_some()
                && known.pod.node == node
                && known.generation == generation
                && object.header.labels == known.pod.labels;
            if unchanged {
                let news = std::mem::replace(&mut known.assumed, false);
                return if news { Change::Placed(known.pod.clone()) } else { Change::Nothing };
            }
        }
        let Ok(pod) = object.view::<Pod>(&POD) else { return Change::Nothing };
        let mut pod = PodInfo::of(&pod);
        self.cluster.share(&mut pod);
        let pod = Arc::new(pod);
        if pod.node.is_empty() {
            let refused = pod.is_deleting || pod.gated;
            return if refused { Change::Withdrawn } else { Change::Wants(pod) };
        }
        let before = self.take(key);
        // A resize is settled by the status, which has no generation: such a pod is read every time.
        let is_plain = before.as_ref().is_none_or(|known| known.assumed || known.generation == generation);
        let generation = if is_plain && !pod.is_resizing { generation } else { -1 };
        self.placed.insert(key.clone(), Placed { pod: pod.clone(), assumed: false, generation });
        self.cluster.put(pod.clone());
        match before {
            Some(before) if !before.assumed => Change::Differs(before.pod, pod),
            _ => Change::Placed(pod),
        }
    }

    /// The pod as it was when it had taken room.
    pub fn lost_pod(&mut self, key: &Key) -> Option<Arc<PodInfo>> {
        let nominee = self.withdraw(key);
        self.take(key).map(|placed| placed.pod).or(nominee)
    }

    /// Counts the pod as being on `node` before the API says so.
    pub fn assume(&mut self, key: &Key, pod: &PodInfo, placement: &Placement) {
        self.take(key);
        let pod = Arc::new(PodInfo { node: placement.node.clone(), nominated: String::new(), ..pod.clone() });
        let generation = pod.generation;
        self.cluster.storage.assume(&placement.volumes);
        self.cluster.devices.assume(&pod.uid, &placement.claims);
        self.placed.insert(key.clone(), Placed { pod: pod.clone(), assumed: true, generation });
        self.cluster.put(pod);
    }
    /// The binding was refused.
    pub fn forget(&mut self, key: &Key, pod: &PodInfo, placement: &Placement) {
        self.cluster.storage.forget(&placement.volumes);
        if self.placed.get(key).is_some_and(|placed| placed.assumed && placed.pod.uid == pod.uid) {
            self.take(key);
        }
    }

    /// Others leave `node` for this pod.
    pub fn nominate(&mut self, key: &Key, pod: Arc<PodInfo>, node: &str) {
        self.withdraw(key);
        self.nominated.insert(key.clone(), (pod.clone(), node.to_owned()));
        self.cluster.nominate(pod, node);
    }
    /// A victim is on its way out before the API shows it; until then nobody else has to go.
    pub fn expect_to_leave(&mut self, victim: &PodInfo, is_victim: bool) {
        let key: Key = (victim.namespace.as_str().into(), victim.name.as_str().into());
        let Some(placed) = self.placed.get_mut(&key).filter(|placed| placed.pod.uid == victim.uid) else {
            return;
        };
        self.cluster.take(&placed.pod);
        placed.pod = Arc::new(PodInfo { is_victim, ..(*placed.pod).clone() });
        self.cluster.put(placed.pod.clone());
    }
    /// The pod as if it had been where room was kept for it.
    pub fn withdraw(&mut self, key: &Key) -> Option<Arc<PodInfo>> {
        let (pod, node) = self.nominated.remove(key)?;
        self.cluster.withdraw(&pod.uid, &node);
        Some(Arc::new(PodInfo { node, ..(*pod).clone() }))
    }
    /// False when what is known under the key is another pod: a fresh list shows no deletion in between.
    pub fn is_same_pod(&self, key: &Key, object: &Object) -> bool {
        let known = self.placed.get(key).map(|it| &it.pod).or_else(|| Some(&self.nominated.get(key)?.0));
        known.is_none_or(|known| known.uid.parse() == Ok(object.header.uid))
    }

    pub fn saw_node(&mut self, object: &Object) -> Seen {
        match object.view::<Node>(&NODE) {
            Ok(node) => self.cluster.see_node(NodeFacts::of(&node)),
            Err(_) => Seen::Same,
        }
    }

    /// False when the bytes are not what they should be.
    pub fn saw_storage(&mut self, of: Stored, object: &Object) -> bool {
        fn read<T: DeserializeOwned>(object: &Object, gvk: Gvk, see: impl FnOnce(&T)) -> bool {
            object.view::<T>(&gvk).map(|seen| see(&seen)).is_ok()
        }
        let storage = &mut self.cluster.storage;
        let gvk = |kind: &'static str| Gvk::new("storage.k8s.io", "v1", kind);
        match of {
            Stored::Claims => {
                read(object, Gvk::new("", "v1", "PersistentVolumeClaim"), |it| storage.see_claim(it))
            }
            Stored::Volumes => {
                read(object, Gvk::new("", "v1", "PersistentVolume"), |it| storage.see_volume(it))
            }
            Stored::Classes => read(object, gvk("StorageClass"), |it| storage.see_class(it)),
            Stored::CsiNodes => read(object, gvk("CSINode"), |it| storage.see_csi_node(it)),
            Stored::Drivers => read(object, gvk("CSIDriver"), |it| storage.see_driver(it)),
            Stored::Capacities => read(object, gvk("CSIStorageCapacity"), |it| storage.see_capacity(it)),
            Stored::Attachments => read(object, gvk("VolumeAttachment"), |it| storage.see_attachment(it)),
        }
    }

    /// True when there may be more devices to be had than before.
    pub fn saw_devices(&mut self, of: DeviceKind, object: &Object) -> bool {
        let devices = &mut self.cluster.devices;
        let gvk = |kind: &'static str| Gvk::new("resource.k8s.io", "v1", kind);
        match of {
            DeviceKind::Classes => object.view(&gvk("DeviceClass")).map(|it| devices.see_class(it)).is_ok(),
            DeviceKind::Slices => object.view(&gvk("ResourceSlice")).map(|it| devices.see_slice(it)).is_ok(),
            DeviceKind::Claims => object.view(&gvk("ResourceClaim")).is_ok_and(|it| devices.see_claim(it)),
        }
    }

    pub fn placed_keys(&self) -> Vec<Key> {
        self.placed.keys().cloned().collect()
    }

    fn take(&mut self, key: &Key) -> Option<Placed> {
        let placed = self.placed.remove(key)?;
        self.cluster.take(&placed.pod);
        Some(placed)
    }
}
