//! Serves a read-only view of the API at an earlier revision, under `/history/<revision>`.
//!
//! Any client can browse history with a kubeconfig whose server URL ends in that prefix. Authentication and
//! authorization always use the current state of the cluster, never the historical state. The user needs
//! permission for the object and also for the non-resource URL `/history/*`, because history contains objects
//! that were deleted before the user was granted access.
//!
//! Not here: loading the historical state. The host mounts this handler ([`crate::MountedService`]) and supplies the
//! state.

use std::sync::Arc;

use api_machinery::{Status, StatusReason};
use http::Method;
use store_mvcc::Revision;
use tenant_client::UserInfo;

use crate::codec::encode;
use crate::codec::negotiate::Accept;
use crate::request::context::PreauthorizedUser;
use crate::request::info::RequestInfo;
use crate::request::query::QueryParams;
use crate::transport::body::{Request, Response};
use crate::{ControlPlane, pipeline};

/// Path prefix of requests for historical revisions.
pub const HISTORY_PREFIX: &str = "/history/";

impl ControlPlane {
    /// Handles a request under [`HISTORY_PREFIX`], using the control plane that `view` returns for the
    /// requested revision.
    ///
    /// `view` is called only after `user` has been authorized. Failures are returned as `Status` responses:
    /// 403 if the user lacks permission, 404 for a malformed path, and 405 for anything other than a get or a
    /// list.
    pub async fn serve_history<F>(
        &self,
        user: UserInfo,
        mut request: Request,
        view: impl FnOnce(Revision) -> F,
    ) -> Response
    where
        F: Future<Output = Result<Arc<ControlPlane>, Status>>,
    {
        let query = QueryParams::parse(request.uri().query());
        let historical = match self.authorize_history_request(user, &mut request, &query) {
            Ok(revision) => view(revision).await,
            Err(status) => Err(status),
        };
        match historical {
            Ok(historical) => pipeline::handle(historical, Arc::default(), request).await,
            Err(status) => encode::status(&status, Accept::parse(None, &query, None).choose_for_error()),
        }
    }

    /// Authorizes the request, strips the history prefix from its URI and returns the revision.
    fn authorize_history_request(
        &self,
        user: UserInfo,
        request: &mut Request,
        query: &QueryParams,
    ) -> Result<Revision, Status> {
        self.authorizer.require(
            &user,
            &RequestInfo::parse(&Method::GET, request.uri().path(), query).authorization_attributes(),
        )?;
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
        self.authorizer.require(&user, &info.authorization_attributes())?;
        // Add the user to `system:masters` so that the RBAC rules of the historical revision have no effect.
        request
            .extensions_mut()
            .insert(PreauthorizedUser(UserInfo { groups: vec![UserInfo::MASTERS.to_owned()], ..user }));
        Ok(revision)
    }
}
