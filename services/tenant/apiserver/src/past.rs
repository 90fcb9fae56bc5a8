//! The API as it was at a past revision, read-only, below `/history/<revision>`.
//!
//! A kubeconfig whose server ends in that prefix makes any client a viewer of the past. Who asks and what they
//! may is decided by the cluster as it is now, never as it was. They need the right to the object and, since the
//! past holds what was deleted before they came, to the non-resource URL `/history/*`.
//!
//! Not here: where the past comes from; the host mounts this ([`crate::Mount`]) and brings it.

use std::sync::Arc;

use api_machinery::{Reason, Status};
use http::Method;
use store_mvcc::Revision;
use tenant_client::UserInfo;

use crate::body::{Request, Response};
use crate::negotiate::Accept;
use crate::query::Query;
use crate::request::RequestInfo;
use crate::{ControlPlane, encode, pipeline};

/// What the paths of past revisions begin with.
pub const HISTORY_PREFIX: &str = "/history/";

/// Who a request is from that the live cluster has let in already. An extension, which no client can send.
#[derive(Clone)]
pub(crate) struct Admitted(pub(crate) UserInfo);

impl ControlPlane {
    /// Answers a request below [`HISTORY_PREFIX`] from the plane that `view` gives for its revision. `view` is
    /// called only for those who may ask.
    pub async fn serve_past<F>(
        &self,
        user: UserInfo,
        mut request: Request,
        view: impl FnOnce(Revision) -> F,
    ) -> Response
    where
        F: Future<Output = Result<Arc<ControlPlane>, Status>>,
    {
        let query = Query::parse(request.uri().query());
        let past = match self.admit_to_past(user, &mut request, &query) {
            Ok(revision) => view(revision).await,
            Err(status) => Err(status),
        };
        match past {
            Ok(past) => pipeline::handle(past, Arc::default(), request).await,
            Err(status) => encode::status(&status, Accept::parse(None, &query, None).choose_for_error()),
        }
    }

    /// Authorizes the request and takes the prefix off it.
    fn admit_to_past(
        &self,
        user: UserInfo,
        request: &mut Request,
        query: &Query,
    ) -> Result<Revision, Status> {
        self.authority
            .require(&user, &RequestInfo::parse(&Method::GET, request.uri().path(), query).access())?;
        let split = request.uri().path_and_query().and_then(|whole| {
            let below = whole.as_str().strip_prefix(HISTORY_PREFIX)?;
            let (revision, rest) = below.split_at(below.find('/')?);
            Some((Revision(revision.parse().ok()?), rest.parse().ok()?))
        });
        let (revision, uri) = split.ok_or_else(Status::no_route)?;
        *request.uri_mut() = uri;
        let info = RequestInfo::parse(request.method(), request.uri().path(), query);
        if request.method() != Method::GET || info.is_long_running() || info.verb == "proxy" {
            let why =
                format!("this is a read-only view of revision {revision}: only get and list are served");
            return Err(Status::failure(405, Reason::MethodNotAllowed, why));
        }
        self.authority.require(&user, &info.access())?;
        // So that the roles of then have no say.
        request
            .extensions_mut()
            .insert(Admitted(UserInfo { groups: vec![UserInfo::MASTERS.to_owned()], ..user }));
        Ok(revision)
    }
}
