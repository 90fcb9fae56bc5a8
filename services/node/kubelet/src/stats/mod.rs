//! What the node, its pods and their containers use (kubernetes.io/docs, "Node metrics data").
//!
//! [`Snapshot::take`] reads the cgroups when somebody asks; nothing is sampled in between, and the runtime is not
//! asked, which would wake every shim. `summary` and `prometheus` are the forms in which it is served.
//!
//! Not here: pressure stall information, swap, and block I/O.

pub mod cgroup;
pub mod disk;
pub mod node;
pub mod prometheus;
mod rates;
pub mod summary;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_csi::proto::volume_usage::Unit;
use parking_lot::Mutex;

use self::cgroup::Usage;
use self::node::{Filesystem, Interface, Level};
use crate::lifecycle::observed::State;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::shared::Shared;

/// A driver that hangs costs its own figures, and not the whole answer.
const DRIVER_PATIENCE: Duration = Duration::from_secs(3);

/// What is kept between two requests.
pub struct Stats {
    started: Timestamp,
    rates: Mutex<rates::Rates>,
    image_folder: tokio::sync::OnceCell<PathBuf>,
}

/// The node and its running pods at one moment.
pub struct Snapshot {
    time: Timestamp,
    node: Sample,
    pods: Vec<PodSample>,
}

/// One cgroup.
struct Sample {
    path: String,
    started: Timestamp,
    usage: Usage,
}

struct PodSample {
    pod: Arc<Pod>,
    sandbox: String,
    sample: Sample,
    containers: Vec<ContainerSample>,
}

struct ContainerSample {
    name: String,
    id: String,
    image: String,
    sample: Sample,
}

/// How full the volume of a claim is.
struct ClaimSample {
    /// In the pod.
    volume: String,
    claim: String,
    filesystem: Filesystem,
}

impl Stats {
    pub fn new(started: Timestamp) -> Stats {
        Stats { started, rates: Mutex::default(), image_folder: tokio::sync::OnceCell::new() }
    }
}

impl Snapshot {
    pub fn take(shared: &Shared, pods: &Pods) -> Snapshot {
        let time = shared.config.clock.now();
        let sample = |path: String, started| {
            Some(Sample { usage: cgroup::read(&shared.cgroups, &path)?, path, started })
        };
        let pods = pods.all().into_iter().filter_map(|(pod, view)| {
            let sandbox = view.seen.sandboxes.iter().find(|sandbox| sandbox.ready)?;
            let path = shared.cgroups.pod_path(&pod);
            let containers = view.seen.containers.iter().filter_map(|one| {
                let State::Running { started } = one.state else { return None };
                let sample = sample(format!("{path}/{}", one.id), started)?;
                Some(ContainerSample {
                    name: one.name.clone(),
                    id: one.id.clone(),
                    image: one.image.clone(),
                    sample,
                })
            });
            let containers = containers.collect();
            let started = view.status.start_time.as_ref().map_or(time, |at| at.0);
            Some(PodSample { pod, sandbox: sandbox.id.clone(), sample: sample(path, started)?, containers })
        });
        let node = Sample { path: "/".to_owned(), started: shared.stats.started, usage: node::usage(shared) };
        Snapshot { time, node, pods: pods.collect() }
    }

    fn samples(&self) -> impl Iterator<Item = &Sample> {
        let containers = self.pods.iter().flat_map(|pod| &pod.containers).map(|one| &one.sample);
        self.pods.iter().map(|pod| &pod.sample).chain(containers).chain([&self.node])
    }

    /// For each pod.
    async fn claims(&self, shared: &Shared) -> Vec<Vec<ClaimSample>> {
        futures::future::join_all(self.pods.iter().map(|pod| pod.claims(shared))).await
    }
}

impl PodSample {
    fn interfaces(&self, shared: &Shared) -> Vec<Interface> {
        let pid = cgroup::process(&shared.cgroups, &format!("{}/{}", self.sample.path, self.sandbox));
        pid.filter(|_| !self.pod.is_host_network()).map(node::interfaces).unwrap_or_default()
    }

    async fn claims(&self, shared: &Shared) -> Vec<ClaimSample> {
        let mounted = shared.volumes.mounted(self.pod.uid()).unwrap_or_default();
        let mut claims = Vec::new();
        for volume in self.pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
            let Ok(ready) = mounted.volume(&volume.name) else { continue };
            let Some(claim) = ready.claim.clone().filter(|_| !ready.block) else { continue };
            let filesystem = if ready.csi {
                let Ok(Ok(told)) = tokio::time::timeout(DRIVER_PATIENCE, shared.csi.usage(&ready.path)).await
                else {
                    continue;
                };
                let level = |unit| {
                    let one = told.iter().find(|one| one.unit() == unit)?;
                    Some(Level {
                        available: one.available.try_into().ok()?,
                        capacity: one.total.try_into().ok()?,
                    })
                };
                level(Unit::Bytes)
                    .map(|bytes| Filesystem { bytes, inodes: level(Unit::Inodes).unwrap_or_default() })
            } else {
                Filesystem::of(&ready.path, u64::MAX)
            };
            claims.extend(filesystem.map(|filesystem| ClaimSample {
                volume: volume.name.clone(),
                claim,
                filesystem,
            }));
        }
        claims
    }
}
