//! Serves a read-only view of the API at an earlier revision, under `/history/<revision>`, and the list of
//! changes at `/history/changes`.
//!
//! Any client can browse history with a kubeconfig whose server URL ends in that prefix. Authentication and
//! authorization always use the current state of the cluster, never the historical state. The user needs
//! permission for the object. History also contains objects that were deleted before the user was granted access, so all
//! of it needs the non-resource URL `/history/*`. Without that, a user sees only what a [`SharedAccess`] covers.
//!
//! Not here: loading the historical state. The host mounts this handler ([`crate::MountedService`]) and supplies the
//! state.

use std::sync::Arc;

use api_machinery::{ObjectStamp, Status, StatusReason};
use http::Method;
use serde::Serialize;
use store_mvcc::{Revision, StoreKey};
use tenant_auth::{ClusterAuthorizer, UNDO_PATH};
use tenant_client::{AuthorizationTarget, RequestAttributes, UserInfo};
use uuid::Uuid;

use crate::codec::encode;
use crate::codec::negotiate::Accept;
use crate::request::context::PreauthorizedUser;
use crate::request::info::RequestInfo;
use crate::request::query::QueryParams;
use crate::transport::body::{Request, Response, plain_response};
use crate::{ControlPlane, pipeline};

/// Path prefix of requests for historical revisions.
pub const HISTORY_PREFIX: &str = "/history/";
/// Path of the list of changes.
pub const CHANGES_PATH: &str = "/history/changes";

/// The access that an access entry has given a user since some time.
#[derive(Debug, Clone)]
pub struct SharedAccess {
    /// Empty for the whole cluster.
    pub namespace: String,
    /// The name of a ClusterRole. Role bindings add no history, because it is unknown when their access began.
    pub role: &'static str,
    pub since_ms: i64,
}

/// The part of the history that a user may see of one resource in one namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimit {
    pub since_ms: i64,
    /// Excludes the earlier namespaces with the same name.
    pub namespace_uid: Option<Uuid>,
}

impl HistoryLimit {
    pub const NONE: HistoryLimit = HistoryLimit { since_ms: i64::MIN, namespace_uid: None };

    /// Returns true if the user may see a version that existed at `at_ms`, in the namespace with this UID.
    pub fn admits(self, at_ms: i64, namespace_uid: Option<Uuid>) -> bool {
        at_ms > self.since_ms && (self.namespace_uid.is_none() || self.namespace_uid == namespace_uid)
    }
}

/// An earlier revision of a cluster.
#[derive(Clone)]
pub struct PastState {
    pub plane: Arc<ControlPlane>,
    /// The latest time at which the cluster is known to have had this state.
    pub until_ms: i64,
}

/// A user who may read some of the history.
struct HistoryReader {
    user: UserInfo,
    authorizer: Arc<ClusterAuthorizer>,
    /// `None` if the user may read all of the history.
    shared: Option<Vec<(SharedAccess, HistoryLimit)>>,
}

impl HistoryReader {
    /// Returns the limit for a request that the user may make now.
    fn limit(&self, access: &RequestAttributes) -> Result<HistoryLimit, Status> {
        self.authorizer.require(&self.user, access)?;
        let Some(shared) = &self.shared else { return Ok(HistoryLimit::NONE) };

        let AuthorizationTarget::Resource { namespace, .. } = &access.target else {
            // Discovery is in no namespace.
            let since_ms = shared.iter().map(|(_, limit)| limit.since_ms).min().ok_or_else(not_shared)?;
            return Ok(HistoryLimit { since_ms, namespace_uid: None });
        };
        let role_allows = |role: &str| {
            let rules = self.authorizer.rbac().rules_of("ClusterRole", "", role);
            rules.is_some_and(|rules| rules.iter().any(|rule| rule.allows(access)))
        };
        let covering = shared.iter().filter(|(shared, _)| {
            (shared.namespace.is_empty() || shared.namespace == *namespace) && role_allows(shared.role)
        });
        covering.map(|(_, limit)| *limit).min_by_key(|limit| limit.since_ms).ok_or_else(not_shared)
    }
}

fn not_shared() -> Status {
    let message = "you can read only the history of what is shared with you, and only since it was shared";
    Status::failure(403, StatusReason::Forbidden, message)
}

/// A request about the changes of objects, from a user who may read some of them.
pub struct ChangesRequest {
    query: QueryParams,
    reader: HistoryReader,
}

impl ChangesRequest {
    /// Returns a query parameter, unless it is absent or empty.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.non_empty(name)
    }

    /// Returns the time before which the user sees no change at all, if there is one.
    pub fn earliest_ms(&self) -> Option<i64> {
        self.reader.shared.as_ref()?.iter().map(|(_, limit)| limit.since_ms).min()
    }

    /// Returns the changes of a resource that the user may see, or `None` unless they may list it now. `namespace` is
    /// empty for cluster scope.
    pub fn limit(&self, group: &str, resource: &str, namespace: &str) -> Option<HistoryLimit> {
        let target = AuthorizationTarget::Resource {
            group: group.to_owned(),
            version: String::new(),
            resource: resource.to_owned(),
            subresource: String::new(),
            namespace: namespace.to_owned(),
            name: String::new(),
        };
        let access = RequestAttributes { verb: "list".to_owned(), target, ..RequestAttributes::default() };
        self.reader.limit(&access).ok()
    }
}

impl ControlPlane {
    /// Handles a request for [`CHANGES_PATH`] or [`UNDO_PATH`] with the JSON that `list` returns. `list` must reveal only
    /// the changes that [`ChangesRequest::limit`] admits.
    ///
    /// Failures are returned as `Status` responses: 403 without access to any history, and 405 unless it is a GET.
    pub async fn serve_changes<T: Serialize, F>(
        &self,
        user: UserInfo,
        shared: Vec<SharedAccess>,
        request: Request,
        list: impl FnOnce(ChangesRequest) -> F,
    ) -> Response
    where
        F: Future<Output = Result<T, Status>>,
    {
        let query = QueryParams::parse(request.uri().query());
        let error_format = Accept::parse(None, &query, None).choose_for_error();

        // An undo reveals the contents of objects, so permission for the list alone is not enough.
        let url = if request.uri().path() == CHANGES_PATH { CHANGES_PATH } else { "/history/*" };
        let reader = match self.history_reader(user, shared, url) {
            Ok(reader) => reader,
            Err(status) => return encode::status(&status, error_format),
        };
        if request.method() != Method::GET {
            return encode::status(&Status::method_not_allowed(), error_format);
        }
        let page = list(ChangesRequest { query, reader }).await;
        match page
            .and_then(|page| serde_json::to_vec(&page).map_err(|error| Status::internal(error.to_string())))
        {
            Ok(body) => plain_response(200, "application/json", body),
            Err(status) => encode::status(&status, error_format),
        }
    }

    /// Handles a request under [`HISTORY_PREFIX`], using the control plane that `view` returns for the
    /// requested revision.
    ///
    /// `view` is called only after `user` has been authorized for the present. Failures are returned as `Status` responses:
    /// 403 if the user lacks permission, 404 for a malformed path, and 405 for anything other than a get or a
    /// list.
    pub async fn serve_history<F>(
        &self,
        user: UserInfo,
        shared: Vec<SharedAccess>,
        mut request: Request,
        view: impl FnOnce(Revision) -> F,
    ) -> Response
    where
        F: Future<Output = Result<PastState, Status>>,
    {
        let query = QueryParams::parse(request.uri().query());
        let historical = match self.authorize_history_request(user, shared, &mut request, &query) {
            Ok((revision, namespace, limit)) => view(revision).await.and_then(|past| {
                let is_admitted = limit.admits(past.until_ms, past.plane.namespace_uid(&namespace));
                if is_admitted { Ok(past.plane) } else { Err(not_shared()) }
            }),
            Err(status) => Err(status),
        };
        match historical {
            Ok(historical) => pipeline::handle(historical, Arc::default(), request).await,
            Err(status) => encode::status(&status, Accept::parse(None, &query, None).choose_for_error()),
        }
    }

    /// Returns a reader of the whole history if `user` may get `url`, and otherwise a reader of what is `shared`.
    fn history_reader(
        &self,
        user: UserInfo,
        shared: Vec<SharedAccess>,
        url: &str,
    ) -> Result<HistoryReader, Status> {
        let authorizer = self.authorizer.clone();
        let require = |url: &str| {
            let target = AuthorizationTarget::Path(url.to_owned());
            let access = RequestAttributes { verb: "get".to_owned(), target, ..RequestAttributes::default() };
            self.authorizer.require(&user, &access)
        };
        let Err(refusal) = require(url) else { return Ok(HistoryReader { user, authorizer, shared: None }) };

        // The deletion of an access entry can reach this replica before the rest of its assignment.
        if shared.is_empty() || require(UNDO_PATH).is_err() {
            return Err(refusal);
        }

        let with_limit = |access: SharedAccess| {
            let namespace_uid = match access.namespace.as_str() {
                "" => None,
                name => Some(self.namespace_uid(name)?),
            };
            let limit = HistoryLimit { since_ms: access.since_ms, namespace_uid };
            Some((access, limit))
        };
        Ok(HistoryReader {
            user,
            authorizer,
            shared: Some(shared.into_iter().filter_map(with_limit).collect()),
        })
    }

    fn namespace_uid(&self, name: &str) -> Option<Uuid> {
        let entry = self.registry().group().space().get(&StoreKey::new("namespaces", name))?;
        Some(ObjectStamp::decode(&entry.value.stamp).ok()?.uid)
    }

    /// Authorizes the request and strips the history prefix from its URI. Returns the revision, the request's namespace,
    /// and the limit that the past state must be within.
    fn authorize_history_request(
        &self,
        user: UserInfo,
        shared: Vec<SharedAccess>,
        request: &mut Request,
        query: &QueryParams,
    ) -> Result<(Revision, String, HistoryLimit), Status> {
        let reader = self.history_reader(user, shared, request.uri().path())?;
        let split = request.uri().path_and_query().and_then(|path_and_query| {
            let suffix = path_and_query.as_str().strip_prefix(HISTORY_PREFIX)?;
            let (revision, rest) = suffix.split_at(suffix.find('/')?);
            Some((Revision(revision.parse().ok()?), rest.parse().ok()?))
        });
        let (revision, uri) = split.ok_or_else(Status::no_route)?;
        *request.uri_mut() = uri;
        let info = RequestInfo::parse(request.method(), request.uri().path(), query);
        if request.method() != Method::GET || info.is_long_running() || info.verb == "proxy" {
            let message =
                format!("this is a read-only view of revision {revision}: only get and list are served");
            return Err(Status::failure(405, StatusReason::MethodNotAllowed, message));
        }

        let access = info.authorization_attributes();
        let limit = reader.limit(&access)?;
        let namespace = match access.target {
            AuthorizationTarget::Resource { namespace, .. } => namespace,
            AuthorizationTarget::Path(_) => String::new(),
        };

        // Add the user to `system:masters` so that the RBAC rules of the historical revision have no effect.
        request.extensions_mut().insert(PreauthorizedUser(UserInfo {
            groups: vec![UserInfo::MASTERS.to_owned()],
            ..reader.user
        }));
        Ok((revision, namespace, limit))
    }
}
