//! Invariants of the controllers under random orders of rounds, kubelets' reports, refusals, conflicts and late
//! watches. One seed decides a run, and a failure prints it.

use std::collections::BTreeSet;

use api_machinery::Status;
use api_reconcile::Plan;
use rand::prelude::*;
use serde_json::{Value, json};
use tenant_client::Propagation;

use crate::catalog::ResourceId;
use crate::catalog::res::{DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, PODS, QUOTAS, REPLICA_SETS, STATEFUL_SETS};
use crate::cluster::garbage::GarbageCollector;
use crate::controller::{Change, Controller, Key, Now};
use crate::policies::quotas::Quotas;
use crate::scene::Scene;
use crate::workloads::fixtures::image;
use crate::workloads::{
    daemon::DaemonSets, deployment::Deployments, job::Jobs, replicas::ReplicaSets, stateful::StatefulSets,
};
use crate::world::World;

const STEPS: usize = 250;

#[test]
fn a_deployment_is_never_above_its_surge_nor_below_its_availability() {
    for_each_seed(|random| {
        let (replicas, surge) = (random.random_range(1..7usize), random.random_range(0..3));
        let unavailable = random.random_range(usize::from(surge == 0)..3);
        let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
        let mut scene = rollouts(json!({"replicas": replicas, "strategy": strategy}));
        roll(&mut scene, DEPLOYMENTS, random, |pods| {
            assert!(pods.iter().filter(|pod| !pod.deleting).count() <= replicas + surge, "{pods:?}");
            assert!(serving(pods) + unavailable >= replicas, "{pods:?}");
        });
    });
}

#[test]
fn recreate_never_has_two_versions() {
    for_each_seed(|random| {
        let mut scene = rollouts(json!({"replicas": 2, "strategy": {"type": "Recreate"}}));
        roll(&mut scene, DEPLOYMENTS, random, |pods| {
            assert!(pods.iter().all(|pod| pod.image == pods[0].image), "{pods:?}")
        });
    });
}

#[test]
fn a_daemon_set_is_never_above_its_surge_nor_below_its_availability() {
    for_each_seed(|random| {
        let (surge, unavailable) = *[(0, 1), (0, 2), (1, 0), (3, 0)].choose(random).unwrap();
        let strategy =
            json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}});
        let mut scene = Scene::with_workload(DaemonSets::default(), DAEMON_SETS, strategy);
        (0..4).for_each(|at| scene.put(NODES, &format!("n{at}"), json!({})));
        roll(&mut scene, DAEMON_SETS, random, |pods| {
            assert!(pods.iter().filter(|pod| !pod.deleting).count() <= 4 + surge, "{pods:?}");
            assert!(serving(pods) + unavailable >= 4, "{pods:?}");
        });
    });
}

#[test]
fn a_stateful_set_is_never_below_its_availability() {
    for_each_seed(|random| {
        let (most, policy) = (random.random_range(1..4usize), ["OrderedReady", "Parallel"].choose(random));
        let spec = json!({"replicas": 4, "podManagementPolicy": policy, "updateStrategy": {"rollingUpdate": {"maxUnavailable": most}}});
        let mut scene = Scene::with_workload(StatefulSets, STATEFUL_SETS, spec);
        roll(&mut scene, STATEFUL_SETS, random, |pods| assert!(serving(pods) + most >= 4, "{pods:?}"));
    });
}

#[test]
fn ordinals_never_skip() {
    for_each_seed(|random| {
        let mut scene = Scene::with_workload(StatefulSets, STATEFUL_SETS, json!({}));
        let mut replicas = 0;
        for at in 0..STEPS {
            if at % 40 == 0 {
                replicas = random.random_range(0..6);
                scene.edit_unseen(STATEFUL_SETS, "web", json!({"spec": {"replicas": replicas}}));
            }
            step(&mut scene, STATEFUL_SETS, random);
            let pods = pods(&scene);
            assert!(pods.iter().enumerate().all(|(at, pod)| pod.name == format!("web-{at}")), "{pods:?}");
            assert!(pods.iter().rev().skip(1).all(|pod| pod.running && !pod.deleting), "{pods:?}");
        }
        scene.run_pods();
        assert_eq!(serving(&pods(&scene)), replicas);
    });
}

#[test]
fn a_job_counts_every_pod_once() {
    for_each_seed(|random| {
        let mode = ["Indexed", "NonIndexed"].choose(random);
        let spec = json!({"completions": 5, "parallelism": 2, "backoffLimit": 999, "completionMode": mode});
        let (mut scene, mut ended) = (Scene::with_workload(Jobs::default(), JOBS, spec), [0, 0]);
        for at in 0.. {
            assert!(at < 20 * STEPS, "the Job did not complete");
            step(&mut scene, JOBS, random);
            assert!(scene.active_pods().len() <= 2);
            if random.random_bool(0.2)
                && let Some(pod) = scene.active_pods().choose(random)
            {
                let code = random.random_range(0..2usize);
                ended[code] += 1;
                scene.end_pod(pod, code as i64);
                scene.delete(PODS, pod, Propagation::Background);
            }
            if random.random_bool(0.1) {
                scene.controller = Jobs::default();
                scene.woken.insert(scene.key(JOBS, "web"));
            }
            if !scene.condition_of(JOBS, "web", "Complete").is_empty() {
                break;
            }
        }
        let counted = ["succeeded", "failed"]
            .map(|field| scene.read(JOBS, "web")["status"][field].as_i64().unwrap_or(0));
        assert_eq!((counted, ended[0], pods(&scene).len()), (ended, 5, 0));
    });
}

#[test]
fn a_quota_is_never_exceeded() {
    for_each_seed(|random| {
        let mut scene = Scene::with_workload(Quotas::default(), QUOTAS, json!({"hard": {"pods": "3"}}));
        let used = |scene: &Scene<Quotas>| {
            scene.read(QUOTAS, "web")["status"]["used"]["pods"].as_str()?.parse::<usize>().ok()
        };
        for at in 0..STEPS {
            scene.advance(1);
            match (random.random_range(0..6), used(&scene)) {
                // Admission, of which the quota's watch tells before the pods'.
                (0, Some(used @ ..3)) => {
                    scene.edit(QUOTAS, "web", json!({"status": {"used": {"pods": (used + 1).to_string()}}}));
                    scene.put_unseen(PODS, &format!("p{at}"), json!({}));
                }
                (1, Some(3)) => {
                    pods(&scene).iter().take(1).for_each(|pod| scene.remove_unseen(PODS, &pod.name))
                }
                _ => drop(scene.round_unseen(QUOTAS, "web")),
            }
            assert!(pods(&scene).len() <= used(&scene).unwrap_or(0).min(3));
        }
        for _ in 0..4 {
            scene.advance(1);
            scene.round(QUOTAS, "web");
        }
        assert_eq!(used(&scene), Some(pods(&scene).len()));
    });
}

/// Owners are drawn at random, rings included.
#[test]
fn no_orphan_is_left_and_nothing_with_a_living_owner_is_taken() {
    for_each_seed(|random| {
        let mut scene = Scene::new(GarbageCollector::default());
        let names: Vec<String> = (0..10).map(|at| format!("p{at}")).collect();
        names.iter().for_each(|name| scene.put(PODS, name, json!({})));
        let mut graph = Vec::new();
        for name in &names {
            let count = random.random_range(0..3);
            let owners: Vec<&String> = names.choose_multiple(random, count).collect();
            let references: Value =
                owners.iter().map(|owner| scene.owned_by(PODS, owner)[0].clone()).collect();
            scene.edit(PODS, name, json!({"metadata": {"ownerReferences": references}}));
            graph.push((name, owners));
        }
        let mut gone: BTreeSet<&String> = names.choose_multiple(random, 3).collect();
        for name in &gone {
            scene.delete(
                PODS,
                name,
                *[Propagation::Background, Propagation::Foreground].choose(random).unwrap(),
            );
        }
        (0..40).for_each(|_| step(&mut scene, PODS, random));
        scene.settle();
        for (name, owners) in graph.iter().cycle().take(100) {
            if !owners.is_empty() && owners.iter().all(|owner| gone.contains(owner)) {
                gone.insert(name);
            }
        }
        assert_eq!(
            scene.names(PODS),
            names.iter().filter(|name| !gone.contains(name)).cloned().collect::<Vec<_>>()
        );
    });
}

/// `ROADSTEAD_SEEDS=1000` is the long run.
fn for_each_seed(run: impl Fn(&mut StdRng)) {
    for seed in 0..std::env::var("ROADSTEAD_SEEDS").map_or(10, |text| text.parse().unwrap()) {
        println!("seed {seed}");
        run(&mut StdRng::seed_from_u64(seed));
    }
}

/// Changes the template again and again, also in the middle of rollouts; in the end all pods have the last.
fn roll<C: Controller>(
    scene: &mut Scene<C>,
    of: ResourceId,
    random: &mut StdRng,
    invariant: impl Fn(&[Seen]),
) {
    scene.run_pods();
    let (count, mut wanted) = (pods(scene).len(), "one");
    for _ in 0..STEPS {
        if random.random_bool(0.03) {
            wanted = ["one", "two", "three"].choose(random).unwrap();
            scene.edit_unseen(of, "web", image(wanted));
        }
        step(scene, of, random);
        invariant(&pods(scene));
    }
    scene.run_pods();
    let pods = pods(scene);
    assert!(
        count > 0 && pods.len() == count && pods.iter().all(|pod| pod.running && pod.image == wanted),
        "{pods:?}"
    );
}

fn step<C: Controller>(scene: &mut Scene<C>, of: ResourceId, random: &mut StdRng) {
    scene.advance(1);
    match random.random_range(0..30) {
        0 => scene.refuse(["create", "delete", "patch"].choose(random).unwrap(), PODS),
        1 => scene
            .names(of)
            .iter()
            .take(1)
            .filter(|name| scene.read(of, name).is_object())
            .for_each(|name| scene.edit_unseen(of, name, json!({}))),
        2..5 => scene.sync(),
        5..12 => {
            if let Some(pod) = pods(scene).iter().filter(|pod| pod.deleting || !pod.running).choose(random) {
                scene.tend_pod(&pod.name);
            }
        }
        _ => {
            if let Some(key) = scene.woken.iter().choose(random).cloned() {
                scene.round_unseen(key.of, &key.name);
            }
        }
    }
}

/// A pod as the API has it, whatever the controller believes.
#[derive(Debug)]
struct Seen {
    name: String,
    image: Value,
    running: bool,
    deleting: bool,
}

fn pods<C: Controller>(scene: &Scene<C>) -> Vec<Seen> {
    let read = |pod: Value| Seen {
        name: pod["metadata"]["name"].as_str().unwrap().to_owned(),
        image: pod["spec"]["containers"][0]["image"].clone(),
        running: pod["status"]["phase"] == "Running",
        deleting: !pod["metadata"]["deletionTimestamp"].is_null(),
    };
    scene.api.all(&scene.world.catalog().get(PODS).gvr).into_iter().map(read).collect()
}

fn serving(pods: &[Seen]) -> usize {
    pods.iter().filter(|pod| pod.running && !pod.deleting).count()
}

fn rollouts(spec: Value) -> Scene<Rollouts> {
    Scene::with_workload(Rollouts(Deployments::default(), ReplicaSets::new()), DEPLOYMENTS, spec)
}

/// The two controllers that a rollout takes, as one.
struct Rollouts(Deployments, ReplicaSets);

impl Controller for Rollouts {
    fn name(&self) -> &'static str {
        self.0.name()
    }
    fn resources(&self) -> &'static [ResourceId] {
        self.0.resources()
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, now: Now, wake: &mut dyn FnMut(Key)) {
        self.0.concerns(world, change, now, wake);
        if change.of != DEPLOYMENTS {
            self.1.concerns(world, change, now, wake);
        }
    }
    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        if key.of == REPLICA_SETS { self.1.plan(world, key, now) } else { self.0.plan(world, key, now) }
    }
    fn failed(&mut self, key: &Key, status: &Status) {
        if key.of == REPLICA_SETS { self.1.failed(key, status) } else { self.0.failed(key, status) }
    }
}
