//! The watched resources, and which objects of each are cached.
//!
//! Resources that controllers refer to by name have fixed IDs at the start of the catalog ([`res`]). All
//! other served resources follow and are watched only for the garbage collector, which caches just the
//! objects with owners or finalizers. The hundreds of default objects of a new cluster therefore use no
//! memory here.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, OnceLock};

use api_helpers::links::{TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP, URLS_CONFIG_MAP};
use api_machinery::{Gvk, Gvr, Object, steps};

use crate::cluster::defaults::NETWORK_CONFIG_MAP;
use crate::cluster::system::{AUTHENTICATION_CONFIG_MAP, TOKEN_TRACKING_CONFIG_MAP};

/// The index of a resource in the [`ResourceCatalog`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceId(pub(crate) u16);

/// A resource that the controllers watch.
#[derive(Debug, Clone)]
pub struct WatchedResource {
    pub gvr: Gvr,
    pub gvk: Gvk,
    pub namespaced: bool,
    /// True if the resource supports list, watch and delete, which garbage collection and namespace deletion
    /// require.
    pub collectable: bool,
    cache_filter: fn(&Object) -> bool,
    /// True if the resource is no longer served. Its ID stays reserved because keys may still refer to it,
    /// and is reused if a resource with the same name appears.
    removed: bool,
    origin: ResourceOrigin,
}

/// The source of a resource's definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceOrigin {
    BuiltIn,
    Crd,
    /// An aggregated API server, which also stores the objects.
    Aggregated,
}

impl WatchedResource {
    /// Returns true if an aggregated API server stores the objects. Such a server may be slow or unavailable.
    pub fn is_aggregated(&self) -> bool {
        self.origin == ResourceOrigin::Aggregated
    }
}

/// The list of resources that a cluster serves, indexed by [`ResourceId`].
///
/// Clones share the list until one of them changes, so clusters with only built-in resources share a single
/// copy.
#[derive(Debug, Clone)]
pub struct ResourceCatalog {
    resources: Arc<Vec<WatchedResource>>,
    /// The served resources by group and kind, with an empty version. It is built on first use.
    kinds: Arc<OnceLock<HashMap<Gvk, ResourceId>>>,
}

macro_rules! known {
    ($($id:ident $group:literal $version:literal $resource:literal $kind:literal $namespaced:literal $cache_filter:ident;)*) => {
        /// IDs of the resources that controllers refer to by name.
        pub mod res {
            use super::ResourceId;
            #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
            #[derive(Clone, Copy)]
            enum ResourceIndex { $($id),* }
            $(pub const $id: ResourceId = ResourceId(ResourceIndex::$id as u16);)*
        }
        fn known() -> Vec<WatchedResource> {
            vec![$(WatchedResource {
                gvr: Gvr::new($group, $version, $resource),
                gvk: Gvk::new($group, $version, $kind),
                namespaced: $namespaced,
                collectable: true,
                cache_filter: $cache_filter,
                removed: false,
                origin: ResourceOrigin::BuiltIn,
            }),*]
        }
    };
}

known! {
    PODS "" "v1" "pods" "Pod" true all;
    NODES "" "v1" "nodes" "Node" false all;
    NAMESPACES "" "v1" "namespaces" "Namespace" false all;
    SERVICES "" "v1" "services" "Service" true all;
    ENDPOINTS "" "v1" "endpoints" "Endpoints" true all;
    SLICES "discovery.k8s.io" "v1" "endpointslices" "EndpointSlice" true all;
    SERVICE_ACCOUNTS "" "v1" "serviceaccounts" "ServiceAccount" true all;
    CONFIG_MAPS "" "v1" "configmaps" "ConfigMap" true is_published_config_map;
    SECRETS "" "v1" "secrets" "Secret" true is_token_secret;
    REPLICATION_CONTROLLERS "" "v1" "replicationcontrollers" "ReplicationController" true all;
    QUOTAS "" "v1" "resourcequotas" "ResourceQuota" true all;
    CLAIMS "" "v1" "persistentvolumeclaims" "PersistentVolumeClaim" true all;
    VOLUMES "" "v1" "persistentvolumes" "PersistentVolume" false all;
    ATTRIBUTES_CLASSES "storage.k8s.io" "v1" "volumeattributesclasses" "VolumeAttributesClass" false all;
    STORAGE_CLASSES "storage.k8s.io" "v1" "storageclasses" "StorageClass" false all;
    CSI_DRIVERS "storage.k8s.io" "v1" "csidrivers" "CSIDriver" false all;
    ATTACHMENTS "storage.k8s.io" "v1" "volumeattachments" "VolumeAttachment" false all;
    AUTOSCALERS "autoscaling" "v2" "horizontalpodautoscalers" "HorizontalPodAutoscaler" true all;
    SERVICE_CIDRS "networking.k8s.io" "v1" "servicecidrs" "ServiceCIDR" false all;
    IP_ADDRESSES "networking.k8s.io" "v1" "ipaddresses" "IPAddress" false all;
    RESOURCE_CLAIMS "resource.k8s.io" "v1" "resourceclaims" "ResourceClaim" true all;
    CLAIM_TEMPLATES "resource.k8s.io" "v1" "resourceclaimtemplates" "ResourceClaimTemplate" true all;
    RESOURCE_SLICES "resource.k8s.io" "v1" "resourceslices" "ResourceSlice" false all;
    DEVICE_TAINT_RULES "resource.k8s.io" "v1" "devicetaintrules" "DeviceTaintRule" false all;
    DEPLOYMENTS "apps" "v1" "deployments" "Deployment" true all;
    REPLICA_SETS "apps" "v1" "replicasets" "ReplicaSet" true all;
    STATEFUL_SETS "apps" "v1" "statefulsets" "StatefulSet" true all;
    DAEMON_SETS "apps" "v1" "daemonsets" "DaemonSet" true all;
    REVISIONS "apps" "v1" "controllerrevisions" "ControllerRevision" true all;
    JOBS "batch" "v1" "jobs" "Job" true all;
    CRON_JOBS "batch" "v1" "cronjobs" "CronJob" true all;
    LEASES "coordination.k8s.io" "v1" "leases" "Lease" true is_node_lease;
    SIGNING_REQUESTS "certificates.k8s.io" "v1" "certificatesigningrequests" "CertificateSigningRequest" false all;
    POD_CERTIFICATE_REQUESTS "certificates.k8s.io" "v1" "podcertificaterequests" "PodCertificateRequest" true all;
    TRUST_BUNDLES "certificates.k8s.io" "v1" "clustertrustbundles" "ClusterTrustBundle" false all;
    MIGRATIONS "storagemigration.k8s.io" "v1" "storageversionmigrations" "StorageVersionMigration" false all;
    NETWORK_POLICIES "networking.k8s.io" "v1" "networkpolicies" "NetworkPolicy" true all;
    BUDGETS "policy" "v1" "poddisruptionbudgets" "PodDisruptionBudget" true all;
    DEFINITIONS "apiextensions.k8s.io" "v1" "customresourcedefinitions" "CustomResourceDefinition" false all;
    VALIDATING_POLICIES "admissionregistration.k8s.io" "v1" "validatingadmissionpolicies" "ValidatingAdmissionPolicy" false all;
    API_SERVICES "apiregistration.k8s.io" "v1" "apiservices" "APIService" false is_remote_api_service;
    CLUSTER_ROLES "rbac.authorization.k8s.io" "v1" "clusterroles" "ClusterRole" false is_aggregation_role;
}

fn all(_: &Object) -> bool {
    true
}
/// Returns true if the garbage collector may have to act on the object: it has owners or finalizers, or is
/// being deleted.
fn is_gc_relevant(object: &Object) -> bool {
    let header = &object.header;
    !header.owners.is_empty() || !header.finalizers.is_empty() || header.deleting_since.is_some()
}
fn is_published_config_map(object: &Object) -> bool {
    matches!(
        &*object.header.name,
        "kube-root-ca.crt"
            | "cluster-info"
            | NETWORK_CONFIG_MAP
            | AUTHENTICATION_CONFIG_MAP
            | TOKEN_TRACKING_CONFIG_MAP
            | TARGETS_CONFIG_MAP
            | TUNNELS_CONFIG_MAP
            | URLS_CONFIG_MAP
    ) || is_gc_relevant(object)
}
/// Selects Secrets that hold a bootstrap token or a service account token.
fn is_token_secret(object: &Object) -> bool {
    let header = &object.header;
    (header.namespace.as_deref() == Some("kube-system") && header.name.starts_with("bootstrap-token-"))
        || crate::tokens::account_of(object).is_some()
        || is_gc_relevant(object)
}
fn is_node_lease(object: &Object) -> bool {
    object.header.namespace.as_deref() == Some("kube-node-lease") || is_gc_relevant(object)
}
fn is_aggregation_role(object: &Object) -> bool {
    let labeled = object.header.labels.keys().any(|key| key != "kubernetes.io/bootstrapping");
    labeled || is_gc_relevant(object) || contains(object.body(), b"\"aggregationRule\"")
}
pub(crate) fn is_remote_api_service(service: &Object) -> bool {
    contains(service.body(), b"\"service\":{") || is_gc_relevant(service)
}
fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

impl ResourceCatalog {
    /// Returns a catalog with only the resources that controllers refer to by name.
    pub fn well_known() -> ResourceCatalog {
        ResourceCatalog { resources: Arc::new(known()), kinds: Arc::default() }
    }

    /// Returns a catalog of all built-in resources that support list, watch and delete, each in its storage
    /// version.
    pub fn built_in() -> ResourceCatalog {
        static BUILT_IN: LazyLock<ResourceCatalog> = LazyLock::new(ResourceCatalog::make_built_in);
        BUILT_IN.clone()
    }

    fn make_built_in() -> ResourceCatalog {
        let required_verbs = ["list", "watch", "delete"];
        api_kinds::kinds().resources().iter().fold(ResourceCatalog::well_known(), |catalog, info| {
            let collectable = required_verbs.iter().all(|verb| info.allows(verb));
            if !collectable || info.storage != info.gvr {
                return catalog;
            }
            catalog.with(info.gvr.clone(), info.gvk.clone(), info.namespaced)
        })
    }

    /// Adds a resource. Does nothing if the catalog already has it in any version.
    pub fn with(mut self, gvr: Gvr, gvk: Gvk, namespaced: bool) -> ResourceCatalog {
        let is_same_resource = |existing: &WatchedResource| {
            existing.gvr.group == gvr.group && existing.gvr.resource == gvr.resource
        };
        // Events are the only resource that upstream's garbage collector ignores. They expire on their own.
        let is_event = gvr.resource == "events" && matches!(&*gvr.group, "" | "events.k8s.io");
        if !is_event && !self.resources.iter().any(is_same_resource) {
            self.resources_mut().push(WatchedResource {
                gvr,
                gvk,
                namespaced,
                collectable: true,
                cache_filter: is_gc_relevant,
                removed: false,
                origin: ResourceOrigin::BuiltIn,
            });
        }
        self
    }

    /// Registers a newly served resource, or a new version of one. Returns `None` if nothing changed, or if a
    /// resource of another origin has the same name.
    pub(crate) fn register(
        &mut self,
        gvr: Gvr,
        gvk: Gvk,
        namespaced: bool,
        origin: ResourceOrigin,
    ) -> Option<ResourceId> {
        let is_same_resource = |existing: &WatchedResource| {
            existing.gvr.group == gvr.group && existing.gvr.resource == gvr.resource
        };
        let entry = WatchedResource {
            gvr: gvr.clone(),
            gvk,
            namespaced,
            collectable: true,
            cache_filter: is_gc_relevant,
            removed: false,
            origin,
        };

        let Some(index) = self.resources.iter().position(is_same_resource) else {
            // Ignore the resource if no `u16` ID is left.
            let id = ResourceId(u16::try_from(self.resources.len()).ok()?);
            self.resources_mut().push(entry);
            return Some(id);
        };

        let existing = &self.resources[index];
        let is_other_origin =
            existing.origin == ResourceOrigin::BuiltIn || (!existing.removed && existing.origin != origin);
        if is_other_origin || (!existing.removed && existing.gvr == gvr && existing.gvk == entry.gvk) {
            return None;
        }

        self.resources_mut()[index] = entry;
        u16::try_from(index).ok().map(ResourceId)
    }

    /// Marks a resource as no longer served.
    pub(crate) fn unregister(
        &mut self,
        plural: &str,
        group: &str,
        origin: ResourceOrigin,
    ) -> Option<ResourceId> {
        let index = self.resources.iter().position(|existing| {
            existing.origin == origin
                && !existing.removed
                && existing.gvr.resource == plural
                && existing.gvr.group == group
        })?;
        self.resources_mut()[index].removed = true;
        u16::try_from(index).ok().map(ResourceId)
    }

    pub fn get(&self, id: ResourceId) -> &WatchedResource {
        steps::charge(1);
        &self.resources[usize::from(id.0)]
    }

    fn resources_mut(&mut self) -> &mut Vec<WatchedResource> {
        self.kinds = Arc::default();
        Arc::make_mut(&mut self.resources)
    }

    /// Returns the IDs of all served resources.
    pub fn ids(&self) -> impl Iterator<Item = ResourceId> + use<'_> {
        let served = self.resources.iter().enumerate().filter(|(_, existing)| !existing.removed);
        served.filter_map(|(index, _)| u16::try_from(index).ok()).map(ResourceId)
    }
    pub fn len(&self) -> usize {
        self.resources.len()
    }
    pub fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }
    pub fn by_gvr(&self, gvr: &Gvr) -> Option<ResourceId> {
        self.ids().find(|id| {
            let existing = &self.get(*id).gvr;
            existing.group == gvr.group && existing.resource == gvr.resource
        })
    }
    /// Looks up a resource by group and kind. The version is ignored, because owner references outlive API
    /// versions.
    pub fn by_kind(&self, api_version: &str, kind: &str) -> Option<ResourceId> {
        let without_version = |gvk: Gvk| Gvk { version: "".into(), ..gvk };
        let kinds = self.kinds.get_or_init(|| {
            let mut kinds = HashMap::new();
            for id in self.ids() {
                kinds.entry(without_version(self.get(id).gvk.clone())).or_insert(id);
            }
            kinds
        });
        kinds.get(&without_version(Gvk::parse(api_version, kind)?)).copied()
    }
    pub(crate) fn should_cache(&self, id: ResourceId, object: &Object) -> bool {
        (self.get(id).cache_filter)(object)
    }
}
