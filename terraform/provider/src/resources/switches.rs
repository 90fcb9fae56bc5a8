//! Resources for state that one request sets and another one reads: hibernation, storage quotas, a cell's state and
//! rebalancing.

use async_trait::async_trait;
use client_rest::ClientError;
use fleet_model::merge_patch;
use serde_json::{Value, json};

use super::checks;
use super::rest::{RestResource, fill, found};
use crate::data::rest::get_all_pages;
use crate::diagnostic::Diagnostic;
use crate::resource::{ApplyError, RequestContext, Resource, client_diagnostic};
use crate::schema::{Attribute, Schema};
use crate::value::{AttributeMap, TerraformValue};

pub(super) const HIBERNATION_TYPE: &str = "roadstead_cluster_hibernation";

pub const HIBERNATION: SwitchResource = SwitchResource {
    base: RestResource {
        type_name: HIBERNATION_TYPE,
        description: "Keeps a cluster hibernated: its API returns 503, and its pods keep running. Destroying it wakes \
         the cluster. Import it as `ORGANIZATION/CLUSTER`.",
        path: "/api/v1/organizations/{organization}/clusters/{cluster}/hibernate",
        attributes: || vec![Attribute::text("reason", "The reason that clients see.").default("")],
    },
    method: WriteMethod::Post,
    read_path: "/api/v1/organizations/{organization}/clusters/{cluster}",
    observe: |cluster, _| cluster.get("hibernation").filter(|hibernation| !hibernation.is_null()).cloned(),
    reset: Some(("/api/v1/organizations/{organization}/clusters/{cluster}/wake", || None)),
};

pub const STORAGE_QUOTA: SwitchResource = SwitchResource {
    base: RestResource {
        type_name: "roadstead_storage_quota",
        description: "The quotas for one cluster's objects. It requires the operator role. Destroying it leaves them \
         as they are. Import it as `ORGANIZATION/CLUSTER`.",
        path: "/api/v1/organizations/{organization}/clusters/{cluster}/storage",
        attributes: || {
            let quotas = [
                Attribute::number("quota_bytes", "Maximum total size of the objects, at most 1 GiB."),
                Attribute::number("quota_keys", "Maximum number of keys: one for each object, plus a few."),
            ];
            quotas.map(|quota| quota.optional_computed().with_validator(checks::quota)).into()
        },
    },
    method: WriteMethod::Patch,
    // Unlike the storage status, the usage does not wake a hibernated cluster. It has no quotas then.
    read_path: "/api/v1/organizations/{organization}/clusters/{cluster}/usage",
    observe: |usage, _| {
        Some(if usage["storage"]["quota_bytes"].is_null() { json!({}) } else { usage["storage"].clone() })
    },
    reset: None,
};

pub const CELL_STATE: SwitchResource = SwitchResource {
    base: RestResource {
        type_name: "roadstead_cell_state",
        description: "The administrative state of a cell. It requires the operator role. It does not wait for a drain \
         to finish, and destroying it leaves the state as it is. Import it as `NAME`.",
        path: "/api/v1/cells/{name}",
        attributes: || {
            vec![
                Attribute::text("name", "Name of the cell.")
                    .required()
                    .requires_replace()
                    .with_validator(checks::name),
                Attribute::text("state", "`active`, `draining` or `lost`.").required(),
            ]
        },
    },
    method: WriteMethod::Patch,
    read_path: "/api/v1/cells",
    observe: |cells, state| {
        cells["items"].as_array()?.iter().find(|cell| cell["name"].as_str() == state.text("name")).cloned()
    },
    reset: None,
};

pub const REBALANCING: SwitchResource = SwitchResource {
    base: RestResource {
        type_name: "roadstead_rebalancing",
        description: "Pauses the automatic moves of replicas between cells. It requires the operator role. Destroying \
         it resumes them. Import it with any ID.",
        path: "/api/v1/fleet/rebalance",
        attributes: || {
            vec![Attribute::bool("paused", "If true, no replica is moved to balance the cells.").required()]
        },
    },
    method: WriteMethod::Patch,
    read_path: "/api/v1/fleet/rebalance",
    observe: |status, _| Some(json!({"paused": status["paused"].as_bool().unwrap_or_default()})),
    reset: Some(("/api/v1/fleet/rebalance", || Some(json!({"paused": false})))),
};

enum WriteMethod {
    Post,
    Patch,
}

/// The path of a request, and a function that returns its body.
type ResetRequest = (&'static str, fn() -> Option<Value>);

pub struct SwitchResource {
    /// The schema and the import ID. Its `path` receives the fields that have changed.
    base: RestResource,
    method: WriteMethod,
    read_path: &'static str,
    /// Returns the fields, given the response from `read_path` and the state. `None` means that the resource is gone.
    observe: fn(&Value, &AttributeMap) -> Option<Value>,
    /// The request that destroys the resource.
    reset: Option<ResetRequest>,
}

impl SwitchResource {
    async fn send(
        &self,
        ctx: &RequestContext,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, ClientError> {
        match self.method {
            WriteMethod::Post => ctx.client().post(path, body.as_ref()).await,
            WriteMethod::Patch => ctx.client().patch(path, &body).await,
        }
    }

    async fn fetch(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<Option<Value>, Diagnostic> {
        let response = found(get_all_pages(ctx.client(), &fill(self.read_path, state), usize::MAX).await);
        let response =
            response.map_err(|error| client_diagnostic(&self.base.action("read", state), &error))?;
        Ok(response.and_then(|response| (self.observe)(&response, state)))
    }
}

#[async_trait]
impl Resource for SwitchResource {
    fn type_name(&self) -> &'static str {
        self.base.type_name
    }

    fn schema(&self) -> Schema {
        self.base.schema()
    }

    async fn create(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, ApplyError> {
        self.update(ctx, &AttributeMap::default(), planned).await
    }

    async fn read(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
    ) -> Result<Option<AttributeMap>, Diagnostic> {
        Ok(self.fetch(ctx, state).await?.map(|fields| self.base.refreshed(state.clone(), &fields)))
    }

    async fn update(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
        planned: &AttributeMap,
    ) -> Result<AttributeMap, ApplyError> {
        let planned = self.base.identified(ctx, planned)?;
        // A name is part of the path.
        let [old, new] = [state, &planned]
            .map(|object| self.base.body(&object.clone().with("name", TerraformValue::Null)));
        if old != new {
            let sent =
                self.send(ctx, &fill(self.base.path, &planned), Some(merge_patch::between(&old, &new))).await;
            sent.map_err(|error| client_diagnostic(&self.base.action("set", &planned), &error))?;
        }
        let fields = self.fetch(ctx, &planned).await?.unwrap_or_default();
        Ok(self.base.applied(planned, &fields))
    }

    async fn delete(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic> {
        let Some((path, body)) = self.reset else { return Ok(()) };
        let sent = found(self.send(ctx, &fill(path, state), body()).await);
        sent.map(drop).map_err(|error| client_diagnostic(&self.base.action("delete", state), &error))
    }

    async fn import(&self, ctx: &RequestContext, id: &str) -> Result<AttributeMap, Diagnostic> {
        self.base.import(ctx, id).await
    }
}
