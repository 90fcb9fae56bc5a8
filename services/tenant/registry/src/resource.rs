//! A handle to one version of a built-in or custom resource.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use api_kinds::ResourceInfo;

use crate::custom::CustomResource;
use crate::kinds;
use crate::strategy::Strategy;

/// A cheap, cloneable handle to a built-in or custom resource. It dereferences to the common `ResourceInfo`.
///
/// A handle to a custom resource stays valid after its CRD is changed or deleted. It reflects the CRD at the
/// time of the lookup.
#[derive(Clone)]
pub struct ResourceHandle(ResourceSource);

#[derive(Clone)]
enum ResourceSource {
    BuiltIn(&'static ResourceInfo),
    Custom(Arc<CustomResource>),
}

impl ResourceHandle {
    /// Returns the custom resource, or `None` for a built-in resource.
    pub fn custom(&self) -> Option<&CustomResource> {
        match &self.0 {
            ResourceSource::BuiltIn(_) => None,
            ResourceSource::Custom(custom) => Some(custom),
        }
    }
    pub(crate) fn strategy(&self) -> &dyn Strategy {
        match &self.0 {
            ResourceSource::BuiltIn(info) => kinds::strategy(info),
            ResourceSource::Custom(custom) => &**custom,
        }
    }
}

impl Deref for ResourceHandle {
    type Target = ResourceInfo;
    fn deref(&self) -> &ResourceInfo {
        match &self.0 {
            ResourceSource::BuiltIn(info) => info,
            ResourceSource::Custom(custom) => custom.info(),
        }
    }
}

impl From<&'static ResourceInfo> for ResourceHandle {
    fn from(info: &'static ResourceInfo) -> ResourceHandle {
        ResourceHandle(ResourceSource::BuiltIn(info))
    }
}
impl From<Arc<CustomResource>> for ResourceHandle {
    fn from(custom: Arc<CustomResource>) -> ResourceHandle {
        ResourceHandle(ResourceSource::Custom(custom))
    }
}

impl fmt::Debug for ResourceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.gvr)
    }
}
