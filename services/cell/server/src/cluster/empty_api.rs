//! Stands in for a quarantined cluster's API while its cloud resources are deleted.

use std::sync::Arc;

use api_machinery::{Document, Gvr, Object, Status};
use async_trait::async_trait;
use futures::{StreamExt, stream};
use tenant_client::{
    ApiClient, CreateOptions, DeleteOptions, ListOptions, ObjectList, PatchRequest, WatchOptions, WatchStream,
};

/// An API without objects. The cloud controllers then delete what their ledger lists, and never read an object or
/// run an admission policy of the tenant. Use it only for a cluster that is draining.
pub(crate) struct EmptyApi;

#[async_trait]
impl ApiClient for EmptyApi {
    async fn get(&self, gvr: &Gvr, _: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        Err(Status::not_found(gvr, name))
    }

    async fn list(&self, _: &Gvr, _: ListOptions) -> Result<ObjectList, Status> {
        Ok(ObjectList { revision: 0, items: Vec::new() })
    }

    async fn watch(&self, _: &Gvr, _: WatchOptions) -> Result<WatchStream, Status> {
        Ok(stream::pending().boxed())
    }

    async fn create(&self, _: &Gvr, _: Document, _: CreateOptions) -> Result<Arc<Object>, Status> {
        Err(Status::method_not_allowed())
    }

    async fn update(&self, _: &Gvr, _: Option<&str>, _: Document) -> Result<Arc<Object>, Status> {
        Err(Status::method_not_allowed())
    }

    async fn patch(
        &self,
        gvr: &Gvr,
        _: Option<&str>,
        _: Option<&str>,
        name: &str,
        _: PatchRequest,
    ) -> Result<Arc<Object>, Status> {
        Err(Status::not_found(gvr, name))
    }

    async fn delete(&self, gvr: &Gvr, _: Option<&str>, name: &str, _: DeleteOptions) -> Result<(), Status> {
        Err(Status::not_found(gvr, name))
    }
}
