//! The minor versions of Kubernetes that a cluster can serve, and the resources, fields and features of each.
//!
//! All code implements the latest version, and asks [`EmulationVersion`] what an older one lacks (KEP-4330).
//!
//! Upstream: `pkg/features/kube_features.go`, and the `APILifecycle` methods in `k8s.io/api`.

use std::ops::Range;

use api_machinery::Gvr;

use crate::{FieldInfo, ResourceInfo, kinds};

/// The built-in resources that not all versions serve: group, version, plural, and the minor versions that do.
const RESOURCE_LIFECYCLES: &[(&str, &str, &str, Range<u8>)] = &[
    ("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicies", 36..u8::MAX),
    ("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicybindings", 36..u8::MAX),
    ("certificates.k8s.io", "v1", "clustertrustbundles", 37..u8::MAX),
    ("certificates.k8s.io", "v1", "podcertificaterequests", 37..u8::MAX),
    ("metrics.k8s.io", "v1", "nodes", 37..u8::MAX),
    ("metrics.k8s.io", "v1", "pods", 37..u8::MAX),
    ("resource.k8s.io", "v1", "devicetaintrules", 37..u8::MAX),
    ("storagemigration.k8s.io", "v1", "storageversionmigrations", 37..u8::MAX),
];

/// Upstream's feature gates that are on by default in some of the versions. Gates that only guard fields are in
/// the registry's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeatureGate {
    ClusterTrustBundle,
    /// Also stands for ComponentFlagz.
    ComponentStatusz,
    ConstrainedImpersonation,
    DraDeviceTaintRules,
    DraResourceClaimGranularStatusAuthorization,
    ExcludeAdmissionWebhookVirtualResources,
    HpaGeneration,
    HpaScaleToZero,
    KubeletInUserNamespace,
    PersistentVolumeClaimUnusedSinceTime,
    PodsApi,
    StorageCapacityScoring,
    StorageVersionMigrator,
    StrictIpCidrValidation,
    VolumeLimitScaling,
}

impl FeatureGate {
    /// Returns the first minor version in which the gate is on.
    fn since(self) -> u8 {
        match self {
            FeatureGate::ComponentStatusz
            | FeatureGate::ConstrainedImpersonation
            | FeatureGate::DraResourceClaimGranularStatusAuthorization
            | FeatureGate::StrictIpCidrValidation => 36,
            FeatureGate::ClusterTrustBundle
            | FeatureGate::DraDeviceTaintRules
            | FeatureGate::ExcludeAdmissionWebhookVirtualResources
            | FeatureGate::HpaGeneration
            | FeatureGate::HpaScaleToZero
            | FeatureGate::KubeletInUserNamespace
            | FeatureGate::PersistentVolumeClaimUnusedSinceTime
            | FeatureGate::PodsApi
            | FeatureGate::StorageCapacityScoring
            | FeatureGate::StorageVersionMigrator
            | FeatureGate::VolumeLimitScaling => 37,
        }
    }
}

/// The minor version of Kubernetes 1 whose API a cluster serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EmulationVersion(u8);

/// The version of a cluster that asks for none.
impl Default for EmulationVersion {
    fn default() -> EmulationVersion {
        EmulationVersion(36)
    }
}

impl EmulationVersion {
    pub const OLDEST: EmulationVersion = EmulationVersion(35);
    pub const LATEST: EmulationVersion = EmulationVersion(37);
    /// The number of versions that can be emulated.
    pub const COUNT: usize = EmulationVersion::LATEST.index() + 1;

    /// Returns the version that can be emulated and is closest to `minor`.
    pub fn closest_to(minor: u8) -> EmulationVersion {
        EmulationVersion(minor).clamp(EmulationVersion::OLDEST, EmulationVersion::LATEST)
    }

    pub fn minor(self) -> u8 {
        self.0
    }

    /// Returns the version as in `/version`, such as `v1.36.0`.
    pub fn git_version(self) -> String {
        format!("v1.{}.0", self.0)
    }

    /// Returns a number below [`EmulationVersion::COUNT`], for caches with one entry per version.
    pub const fn index(self) -> usize {
        (self.0 - EmulationVersion::OLDEST.0) as usize
    }

    /// Returns true if the gate is on in this version.
    pub fn has(self, gate: FeatureGate) -> bool {
        self.0 >= gate.since()
    }

    /// Returns false for a field that a later version added.
    pub fn has_field(self, field: &FieldInfo) -> bool {
        self.0 >= field.since
    }

    /// Returns false for a built-in resource that this version does not have.
    pub fn serves(self, gvr: &Gvr) -> bool {
        lifecycle(gvr).is_none_or(|minors| minors.contains(&self.0))
    }

    /// Returns true if some version does not serve the resource.
    pub fn affects(gvr: &Gvr) -> bool {
        lifecycle(gvr).is_some()
    }

    /// Returns the built-in resources that this version serves, in discovery order.
    pub fn served_resources(self) -> Vec<&'static ResourceInfo> {
        kinds().resources().iter().filter(|info| self.serves(&info.gvr)).collect()
    }

    /// Returns the built-in resources that this version does not serve.
    pub fn hidden_resources(self) -> Vec<&'static ResourceInfo> {
        kinds().resources().iter().filter(|info| !self.serves(&info.gvr)).collect()
    }
}

fn lifecycle(gvr: &Gvr) -> Option<&'static Range<u8>> {
    let row = RESOURCE_LIFECYCLES.iter().find(|(group, version, plural, _)| {
        *plural == &*gvr.resource && *version == &*gvr.version && *group == &*gvr.group
    });
    row.map(|(_, _, _, minors)| minors)
}
