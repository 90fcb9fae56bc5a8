//! Compares previews with the changes that then happen, after random histories in a real registry. Only a fork has a
//! controller, which writes as early as the gate allows. Every other difference in the store comes from the request.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::{Document, Gvr};
use base_clock::SystemClock;
use base_fair_cpu::TenantShare;
use base_ids::ClusterId;
use fleet_model::backup::{
    ChangeAction, PreviewAction, RestoreChoices, RestorePreview, RestorePreviewQuery, RestoreTarget,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use store_backup::RestorePoint;
use store_mvcc::{EntryMap, KeySpace, KeySpaceLimits, Revision, StorageQuota, StoreKey};
use store_raft::RaftGroup;
use tenant_admission::AdmissionChain;
use tenant_client::{
    AuthorizationDecision, Authorizer, DeleteOptions, PatchRequest, RequestAttributes, UserInfo,
};
use tenant_registry::{Registry, RequestContext, bootstrap};

use super::{TestCluster, start};
use crate::restore::{self, RestoreJob, RestoreKind, delete_op};
use crate::{BackupService, RestoreError, preview};

const SEEDS: u64 = 12;
const STEPS: usize = 60;

const NAMESPACES: Gvr = Gvr::core("namespaces");
const NAMES: [&str; 2] = ["a", "b"];
static RESOURCES: [Gvr; 9] = [
    Gvr::core("configmaps"),
    Gvr::core("persistentvolumeclaims"),
    Gvr::core("secrets"),
    Gvr::core("serviceaccounts"),
    Gvr::core("services"),
    Gvr::new("apps", "v1", "deployments"),
    Gvr::new("batch", "v1", "jobs"),
    Gvr::new("rbac.authorization.k8s.io", "v1", "rolebindings"),
    Gvr::new("rbac.authorization.k8s.io", "v1", "roles"),
];

type Changes = BTreeSet<(ChangeAction, StoreKey)>;

struct AllowAll;

impl Authorizer for AllowAll {
    fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
        AuthorizationDecision::Allow { reason: "test".to_owned() }
    }
}

/// Changes a cluster as a user would.
struct Author<'a> {
    cluster: &'a TestCluster,
    registry: Arc<Registry>,
    context: RequestContext,
}

impl<'a> Author<'a> {
    /// Gives the cluster its default objects.
    async fn bootstrap(cluster: &'a TestCluster) -> Author<'a> {
        let clock = SystemClock::shared();
        let options = bootstrap::BootstrapOptions {
            now: clock.now(),
            keys: Vec::new(),
            client_ca_pem: "ca".to_owned(),
            front_proxy_ca_pem: "front".to_owned(),
            defaults: tenant_auth::policy::default_objects(),
            dual_stack: false,
        };
        cluster.group.write(bootstrap::command(&options).unwrap()).await.unwrap();

        let admission = Arc::new(AdmissionChain::default());
        let registry = Registry::new(cluster.group.clone(), admission, Arc::new(AllowAll), clock);
        let mut user = UserInfo::component("tester");
        user.groups.push(UserInfo::MASTERS.to_owned());
        let context = RequestContext { field_manager: "tester".to_owned(), ..RequestContext::for_user(user) };
        Author { cluster, registry, context }
    }

    fn has(&self, key: &StoreKey) -> bool {
        self.cluster.group.space().get(key).is_some()
    }

    async fn create(&self, resource: &Gvr, namespace: Option<&str>, name: &str, body: Value) {
        let mut object = Document::from_value(body).unwrap();
        object.set("metadata.name", name);
        let created = self.registry.create(&self.context, resource, namespace, object).await;
        // Only one Service at a time gets the fixed address.
        assert!(created.is_ok() || resource.resource == "services", "{resource}: {:?}", created.err());
    }

    /// Also does the work of the controller that removes a claim's finalizer.
    async fn delete(&self, resource: &Gvr, namespace: &str, name: &str) {
        let key = StoreKey::new(&*resource.resource, format!("{namespace}/{name}"));
        if self.has(&key) {
            let options = DeleteOptions::default();
            self.registry.delete(&self.context, resource, Some(namespace), name, &options).await.unwrap();
        }
        if self.has(&key) {
            self.cluster.write([delete_op(&key)]).await;
        }
    }

    /// Creates a default ServiceAccount, a class and an add-on's object, if the leader's control loops may run.
    async fn run_controllers(&self) {
        if !self.cluster.backup.gate.is_open(self.cluster.group.space()) {
            return;
        }

        self.create(&Gvr::core("serviceaccounts"), Some("default"), "default", json!({})).await;
        let classes = Gvr::new("storage.k8s.io", "v1", "storageclasses");
        self.create(&classes, None, "cloud", json!({"provisioner": "disk.roadstead.dev"})).await;
        self.create(&Gvr::core("configmaps"), Some("kube-system"), "add-on", json!({})).await;
    }

    /// Makes one random change, and returns the key of the object if it has deleted one.
    async fn step(&self, random: &mut StdRng) -> Option<StoreKey> {
        let namespace = NAMES[random.random_range(0..NAMES.len())];
        let namespace_key = StoreKey::new("namespaces", namespace);
        if !self.has(&namespace_key) {
            self.create(&NAMESPACES, None, namespace, json!({})).await;
            return None;
        }
        if random.random_bool(0.04) {
            let options = DeleteOptions::default();
            self.registry.delete(&self.context, &NAMESPACES, None, namespace, &options).await.unwrap();
            for (resource, name) in RESOURCES.iter().flat_map(|resource| NAMES.map(|name| (resource, name))) {
                self.delete(resource, namespace, name).await;
            }
            self.cluster.write([delete_op(&namespace_key)]).await;
            return Some(namespace_key);
        }

        let resource = &RESOURCES[random.random_range(0..RESOURCES.len())];
        let name = NAMES[random.random_range(0..NAMES.len())];
        let key = StoreKey::new(&*resource.resource, format!("{namespace}/{name}"));
        if !self.has(&key) {
            self.create(resource, Some(namespace), name, body(&resource.resource, name)).await;
            return None;
        }
        if random.random_bool(0.5) {
            self.delete(resource, namespace, name).await;
            return Some(key);
        }

        let value = random.random_range(0..1000_u32).to_string();
        let patch = PatchRequest::Merge(json!({"metadata": {"labels": {"edit": value}}}));
        self.registry.patch(&self.context, resource, Some(namespace), name, &patch).await.unwrap();
        None
    }
}

fn body(resource: &str, name: &str) -> Value {
    let template = |policy: &str| {
        let container = json!({"name": "main", "image": "app", "envFrom": [{"secretRef": {"name": name}}]});
        json!({"metadata": {"labels": {"app": name}}, "spec": {"restartPolicy": policy, "containers": [container]}})
    };
    match resource {
        "deployments" => {
            json!({"spec": {"selector": {"matchLabels": {"app": name}}, "template": template("Always")}})
        }
        "jobs" => json!({"spec": {"template": template("Never")}}),
        "persistentvolumeclaims" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
        }
        "rolebindings" => {
            json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "admin"}})
        }
        "services" if name == "a" => json!({"spec": {"clusterIP": "10.96.0.20", "ports": [{"port": 80}]}}),
        "services" => json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}}),
        _ => json!({}),
    }
}

fn objects(cluster: &TestCluster) -> EntryMap {
    let mut entries = cluster.group.space().entries();
    entries.retain(|key, _| !tenant_restore::is_internal(&key.collection));
    entries
}

fn difference(before: &EntryMap, after: &EntryMap) -> Changes {
    let to_change = |key: &StoreKey| {
        let action = match (before.get(key), after.get(key)) {
            (Some(before), Some(after)) if before.modified == after.modified => return None,
            (Some(_), Some(_)) => ChangeAction::Update,
            (Some(_), None) => ChangeAction::Delete,
            (None, _) => ChangeAction::Create,
        };
        Some((action, key.clone()))
    };
    before.keys().chain(after.keys()).filter_map(to_change).collect()
}

fn listed(preview: &RestorePreview) -> Changes {
    assert_eq!(preview.changes.len() as u64, preview.written + preview.deleted);
    let mut changes = Changes::new();
    for change in &preview.changes {
        let resource = format!("{}.{}", change.resource, change.group);
        let key = tenant_restore::object_key(&resource, change.namespace.as_deref(), &change.name).unwrap();
        changes.insert((change.action, key));
    }
    changes
}

/// Previews a restore or an undelete, runs it, and returns its changes. Returns `None` if both are refused.
async fn check_in_place(
    backups: &BackupService,
    cluster: &TestCluster,
    query: RestorePreviewQuery,
    (kind, point): (RestoreKind, RestorePoint),
    case: String,
) -> Option<Changes> {
    let job = RestoreJob::new(case.clone(), kind, query.choices);
    let preview = preview::preview(backups, cluster.id, Some(cluster), query).await;
    let before = objects(cluster);
    let result = restore::start(backups, cluster, job, point).await;

    assert_eq!(preview.is_ok(), result.is_ok(), "{case}: {preview:?}, {result:?}");
    let (preview, result) = preview.ok().zip(result.ok())?;
    let actual = difference(&before, &objects(cluster));
    assert_eq!(listed(&preview), actual, "{case}");
    assert_eq!((preview.written, preview.deleted), (result.written, result.deleted), "{case}");
    Some(actual)
}

/// Returns the key of a default object that the source of each fork lacks.
fn removed_default() -> StoreKey {
    StoreKey::new("clusterroles", "view")
}

async fn check_fork(
    backups: &BackupService,
    source: &TestCluster,
    revision: u64,
    choices: RestoreChoices,
    case: String,
) {
    let point = RestoreTarget::Revision(revision);
    let action = PreviewAction::Fork {
        point,
        may_raise_quota: false,
        machines: Default::default(),
        storage_mib: None,
    };
    let query = RestorePreviewQuery { action, choices };
    let preview = preview::preview(backups, source.id, Some(source), query).await.expect(&case);

    let group = RaftGroup::in_memory_with(KeySpace::new(KeySpaceLimits::DEFAULT));
    let fork = TestCluster::open(ClusterId::generate(), group, TenantShare::new());
    fork.backup.gate.set_new_fork(true);
    let controllers = Author::bootstrap(&fork).await;
    controllers.run_controllers().await;
    let before = objects(&fork);
    let job = RestoreJob::new(
        case.clone(),
        RestoreKind::Fork { source: source.id, may_raise_quota: false },
        choices,
    );
    restore::start(backups, &fork, job, RestorePoint::Revision(Revision(revision))).await.expect(&case);

    let after = objects(&fork);
    let actual = difference(&before, &after);
    assert_eq!(listed(&preview), actual, "{case}");
    assert!(actual.contains(&(ChangeAction::Delete, removed_default())), "{case}");
    controllers.run_controllers().await;
    assert!(controllers.has(&StoreKey::new("storageclasses", "cloud")), "{case}: the gate stays closed");

    // The fork has no nodes, and each workload needs the Secret of its own name.
    let to_reason = |key: &StoreKey| match &*key.collection {
        "jobs" if !choices.run_jobs => "Suspended",
        _ if !after.contains_key(&StoreKey::new("secrets", key.name.clone())) => "MissingSecret",
        _ => "NoNodes",
    };
    let workloads = after.keys().filter(|key| matches!(&*key.collection, "deployments" | "jobs"));
    let expected: BTreeSet<String> =
        workloads.map(|key| format!("{} {} {}", key.collection, key.name, to_reason(key))).collect();
    let blocked = preview.blocked.iter();
    let actual: BTreeSet<String> = blocked
        .map(|item| format!("{} {}/{} {}", item.resource, item.namespace, item.name, item.reason))
        .collect();
    assert_eq!(actual, expected, "{case}");
}

#[tokio::test]
async fn a_preview_lists_exactly_the_changes_that_then_happen() {
    let mut restored = Changes::new();
    let mut undeleted = Changes::new();
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let (backups, cluster, _directory) = start();
        let author = Author::bootstrap(&cluster).await;
        cluster.write([delete_op(&removed_default())]).await;
        backups.flush(&cluster).await.unwrap();

        let mut revisions = Vec::new();
        let mut deleted = Vec::new();
        for _ in 0..STEPS {
            deleted.extend(author.step(&mut random).await);
            revisions.push(cluster.group.space().revision().0);
        }

        let choices = RestoreChoices {
            run_jobs: random.random_bool(0.5),
            replace_lost_volumes: random.random_bool(0.5),
            ..RestoreChoices::default()
        };
        let revision = revisions[random.random_range(0..STEPS)];
        check_fork(&backups, &cluster, revision, choices, format!("seed {seed}: fork")).await;

        for (number, StoreKey { collection, name }) in deleted.into_iter().rev().take(3).enumerate() {
            let (namespace, object) =
                name.split_once('/').map_or((None, &*name), |(first, last)| (Some(first), last));
            let action = PreviewAction::Undelete {
                resource: collection.to_string(),
                namespace: namespace.map(str::to_owned),
                name: object.to_owned(),
            };
            let case = format!("seed {seed}: undelete {number} of {collection} {name}");
            let request = (RestoreKind::Undelete { collection, name }, RestorePoint::Latest);
            let changes =
                check_in_place(&backups, &cluster, RestorePreviewQuery { action, choices }, request, case);
            undeleted.extend(changes.await.into_iter().flatten());
        }

        let with_rbac = random.random_bool(0.5);
        let action = PreviewAction::Restore { point: RestoreTarget::Revision(revision), with_rbac };
        let request = (RestoreKind::Restore { with_rbac }, RestorePoint::Revision(Revision(revision)));
        let case = format!("seed {seed}: restore");
        let changes =
            check_in_place(&backups, &cluster, RestorePreviewQuery { action, choices }, request, case);
        restored.extend(changes.await.expect("a restore is not refused"));
    }

    let actions: BTreeSet<ChangeAction> = restored.iter().map(|(action, _)| *action).collect();
    assert_eq!(actions.len(), 3, "the restores create, update and delete: {restored:?}");
    assert!(!undeleted.is_empty(), "all undeletes were refused");
}

#[tokio::test]
async fn a_preview_refuses_the_forks_that_exceed_the_storage_limit_of_their_plan() {
    let (backups, source, _directory) = start();
    let author = Author::bootstrap(&source).await;
    for name in ["a", "b", "c"] {
        let body = json!({"data": {"text": "x".repeat(500_000)}});
        author.create(&Gvr::core("configmaps"), Some("default"), name, body).await;
    }
    backups.flush(&source).await.unwrap();
    let revision = source.group.space().revision();

    for (storage_mib, may_raise_quota, fits) in [(4, false, true), (1, false, false), (1, true, true)] {
        let case = format!("{storage_mib} MiB, may raise the quota: {may_raise_quota}");
        let action = PreviewAction::Fork {
            point: RestoreTarget::Revision(revision.0),
            may_raise_quota,
            machines: Default::default(),
            storage_mib: Some(storage_mib),
        };
        let query = RestorePreviewQuery { action, choices: RestoreChoices::default() };
        let refusal = preview::preview(&backups, source.id, Some(&source), query).await.err();
        assert!(matches!(refusal, None | Some(RestoreError::TooLargeToFork)), "{case}: {refusal:?}");

        let group = RaftGroup::in_memory_with(KeySpace::new(KeySpaceLimits::DEFAULT));
        let fork = TestCluster::open(ClusterId::generate(), group, TenantShare::new());
        fork.backup.gate.set_new_fork(true);
        Author::bootstrap(&fork).await;
        let quota = StorageQuota { bytes: u64::from(storage_mib) << 20, ..fork.group.space().quota() };
        fork.write([quota.to_op()]).await;
        let kind = RestoreKind::Fork { source: source.id, may_raise_quota };
        let job = RestoreJob::new(case.clone(), kind, RestoreChoices::default());
        let result = restore::start(&backups, &fork, job, RestorePoint::Revision(revision)).await;

        assert_eq!((refusal.is_none(), result.is_ok()), (fits, fits), "{case}: {result:?}");
    }
}

#[test]
fn a_plan_only_lowers_the_quota_of_a_fork() {
    let default_bytes = KeySpaceLimits::DEFAULT.quota_bytes;
    for (storage_mib, expected) in
        [(None, default_bytes), (Some(128), 128 << 20), (Some(4096), default_bytes)]
    {
        assert_eq!(restore::fork_limits(storage_mib).quota_bytes, expected);
    }
}

#[tokio::test]
async fn the_deletion_of_an_empty_fork_lets_its_controllers_run() {
    let (backups, fork, _directory) = start();
    fork.backup.gate.set_new_fork(true);
    assert!(!fork.backup.gate.is_open(fork.group.space()));

    restore::cancel(&backups, &fork, fork.group.leader_term().unwrap()).await.unwrap();
    assert!(fork.backup.gate.is_open(fork.group.space()));
}
