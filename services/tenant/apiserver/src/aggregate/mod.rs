//! Aggregated API servers: groups that something else serves, behind this server's address.
//!
//! An APIService names a group, a version and the Service behind it; [`Registered`] is what they come to. Requests
//! for them were authenticated and authorized here and are passed on by `forward`. `heard` asks the servers what
//! they have and remembers it for a while, `documents` makes one discovery of it all, `remote` is the API of
//! such a server for loops of this process.
//!
//! A server that does not answer costs nobody more than a short wait: it is shown as stale and asked again later.
//!
//! Not here: whether it is available, which `availability` finds out; how it is reached (`tenant-outbound`).
//! Facts: upstream's `kube-aggregator/pkg/apiserver`.

mod documents;
mod forward;
mod heard;
mod remote;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use api_kinds::{discovery, kinds};
use api_machinery::Object;
use base64::Engine;
use parking_lot::Mutex;
use serde_json::Value;
use store_mvcc::Snapshot;
use tenant_outbound::{Destination, Place, Trust};
use tenant_registry::object;

pub use documents::Merged;
pub use forward::answer;
pub use heard::{LIST_BYTES, ask, openapi_hashes, openapi_parts, openapi_v2_alone};
pub use remote::{Remote, refusal, served};

use crate::openapi::Joined;
use crate::plane::ControlPlane;

pub const COLLECTION: &str = "apiservices";

/// What a cluster's API server knows of those behind it.
#[derive(Default)]
pub struct Aggregated {
    registered: Mutex<Option<Arc<Registered>>>,
    heard: heard::Heard,
    /// The documents last made, for as long as nothing in them changes.
    merged: Mutex<Option<Arc<Merged>>>,
    pub openapi: Mutex<Option<Arc<Joined>>>,
}

/// The APIServices of a cluster, at one state of their collection.
pub struct Registered {
    of: Snapshot,
    /// Versions that other servers serve, the ones clients prefer first.
    pub elsewhere: Vec<Arc<Elsewhere>>,
    /// Where in `elsewhere` each is, by `group/version`.
    places: HashMap<String, usize>,
    /// `versionPriority` by `group/version`, of what is served here as well.
    versions: HashMap<String, i64>,
    /// The highest `groupPriorityMinimum` that any version of a group asks for.
    groups: HashMap<String, i64>,
}

/// APIServices that are looked at: custom groups have one for each of their versions, and no cluster has so many.
const LOOKED_AT: usize = 10_000;
/// Of those, versions that other servers serve. The rest is as if it were not registered.
const SERVED_ELSEWHERE: usize = 1000;

/// A group and version that is served elsewhere.
#[derive(Debug, Clone)]
pub struct Elsewhere {
    pub name: String,
    pub group: String,
    pub version: String,
    pub namespace: String,
    pub service: String,
    pub port: u16,
    /// Of the APIService: what was heard before it changed may be another server's word.
    pub revision: u64,
    trust: Trust,
    pub available: bool,
}

/// Of an APIService that nobody has made yet: what upstream gives those of custom resources.
const UNREGISTERED: (i64, i64) = (1000, 100);

impl Registered {
    fn read(of: Snapshot) -> Registered {
        let (mut elsewhere, mut versions, mut groups) = (Vec::new(), HashMap::new(), HashMap::new());
        for object in of.range("", None).take(LOOKED_AT).filter_map(|entry| object(entry).ok()) {
            let Some(spec) = object.field("spec") else { continue };
            let text = |name: &str| spec[name].as_str().unwrap_or_default().to_owned();
            let number = |name: &str| spec[name].as_i64().unwrap_or_default();
            let (group, version) = (text("group"), text("version"));
            versions.insert(format!("{group}/{version}"), number("versionPriority"));
            let highest = groups.entry(group).or_insert(i64::MIN);
            *highest = number("groupPriorityMinimum").max(*highest);
            elsewhere.extend(Elsewhere::of(&object).map(Arc::new));
        }
        let mut read = Registered { of, elsewhere: Vec::new(), places: HashMap::new(), versions, groups };
        // What is built in stays ours whatever an APIService says.
        elsewhere.retain(|one| !is_built_in(&one.group, &one.version));
        elsewhere.sort_by_cached_key(|one| {
            let version = read.rank(&one.group, &one.version);
            (Reverse(read.group_priority(&one.group)), one.group.clone(), version)
        });
        elsewhere.truncate(SERVED_ELSEWHERE);
        read.places = elsewhere.iter().enumerate().map(|(at, one)| (one.api_version(), at)).collect();
        read.elsewhere = elsewhere;
        read
    }

    fn group_priority(&self, group: &str) -> i64 {
        if group == "apiregistration.k8s.io" {
            // The aggregator itself has no APIService and comes before all that have.
            return i64::MAX;
        }
        self.groups.get(group).copied().unwrap_or(UNREGISTERED.0)
    }

    /// Orders the versions of a group, the preferred one first.
    fn rank(&self, group: &str, version: &str) -> impl Ord + use<> {
        let known = self.versions.get(&format!("{group}/{version}")).copied();
        (Reverse(known.unwrap_or(UNREGISTERED.1)), Reverse(discovery::version_priority(version)))
    }
}

impl Elsewhere {
    /// `None` for what is served here.
    pub fn of(object: &Object) -> Option<Elsewhere> {
        let spec = object.field("spec")?;
        let service = spec.get("service").filter(|service| service.is_object())?;
        let text = |value: &Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
        let trust = if spec["insecureSkipTLSVerify"] == true {
            Trust::Anyone
        } else {
            let pem = base64::engine::general_purpose::STANDARD.decode(text(&spec, "caBundle")).ok();
            match pem.and_then(|pem| String::from_utf8(pem).ok()).filter(|pem| !pem.is_empty()) {
                Some(pem) => Trust::Ca(pem.into()),
                None => Trust::System,
            }
        };
        let conditions = object.field("status.conditions").unwrap_or_default();
        let conditions = conditions.as_array().map_or(&[][..], Vec::as_slice);
        let available = conditions.iter().any(|one| one["type"] == "Available" && one["status"] == "True");
        Some(Elsewhere {
            name: object.header.name.to_string(),
            group: text(&spec, "group"),
            version: text(&spec, "version"),
            namespace: text(service, "namespace"),
            service: text(service, "name"),
            port: service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443),
            revision: object.header.revision,
            trust,
            available,
        })
    }

    pub fn destination(&self, plane: &ControlPlane) -> Result<Destination, String> {
        let place = Place::Service {
            namespace: self.namespace.clone(),
            name: self.service.clone(),
            port: self.port,
            path: "/".to_owned(),
        };
        let identity = match plane.front_proxy.get() {
            Some(identity) => identity.clone(),
            None => {
                let made = plane.pki().front_proxy_client().map_err(|cause| cause.to_string())?;
                plane.front_proxy.get_or_init(|| Arc::new(made)).clone()
            }
        };
        Ok(Destination { place, trust: self.trust.clone(), identity: Some(identity) })
    }

    /// `wardle.example.com/v1alpha1`
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }

    /// `/apis/<group>/<version>`
    pub fn path(&self) -> String {
        format!("/apis/{}", self.api_version())
    }
}

/// What the cluster's APIServices say now.
pub fn registered(plane: &ControlPlane) -> Arc<Registered> {
    let state = plane.registry().group().space().snapshot(COLLECTION);
    let known = plane.aggregated.registered.lock().clone();
    if let Some(known) = known.filter(|known| known.of.entries.ptr_eq(&state.entries)) {
        return known;
    }
    // Read outside the lock: whoever waited for it would hold up a thread that all clusters share.
    let read = Arc::new(Registered::read(state));
    *plane.aggregated.registered.lock() = Some(read.clone());
    read
}

/// Who serves this path, if it is not this server: `/apis/<group>/<version>/…` and what describes it,
/// `/openapi/v3/apis/<group>/<version>`.
pub fn responsible(plane: &ControlPlane, path: &str) -> Option<Arc<Elsewhere>> {
    let mut parts = path.strip_prefix("/openapi/v3").unwrap_or(path).strip_prefix("/apis/")?.split('/');
    serving(plane, parts.next()?, parts.next()?)
}

pub fn serving(plane: &ControlPlane, group: &str, version: &str) -> Option<Arc<Elsewhere>> {
    // Nearly all requests end here.
    if is_built_in(group, version) {
        return None;
    }
    let registered = registered(plane);
    let at = *registered.places.get(&format!("{group}/{version}"))?;
    registered.elsewhere.get(at).cloned()
}

fn is_built_in(group: &str, version: &str) -> bool {
    static BUILT_IN: LazyLock<HashSet<(&str, &str)>> = LazyLock::new(|| {
        kinds().resources().iter().map(|one| (&*one.gvr.group, &*one.gvr.version)).collect()
    });
    BUILT_IN.contains(&(group, version))
}
