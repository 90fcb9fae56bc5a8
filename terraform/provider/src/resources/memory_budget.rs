//! `roadstead_memory_budget`: the memory budget that an operator gives one cluster.
//!
//! It is not an attribute of `roadstead_cluster`, because a cluster's owner may not set it.

use async_trait::async_trait;
use base_ids::{ClusterId, Slug};
use client_rest::ClientError;
use fleet_model::store::UpdateStorage;

use super::{cluster_reference, id_of};
use crate::diagnostic::Diagnostic;
use crate::resource::{ApplyError, RequestContext, Resource, client_diagnostic, operator_diagnostic};
use crate::resources::checks;
use crate::schema::{Attribute, Schema};
use crate::value::AttributeMap;

const TYPE: &str = "roadstead_memory_budget";

pub struct MemoryBudgetResource;

#[async_trait]
impl Resource for MemoryBudgetResource {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn schema(&self) -> Schema {
        Schema {
            description: "The memory budget of one cluster. It requires the operator role. Destroying it returns \
             the cluster to the default budget. Import it as `ORGANIZATION/CLUSTER`.",
            attributes: vec![
                Attribute::text("cluster", "ID or name of the cluster.")
                    .required()
                    .requires_replace()
                    .same_as(&["id"])
                    .with_validator(checks::reference),
                Attribute::text(
                    "organization",
                    "Organization that owns the cluster. Defaults to the provider's `organization`.",
                )
                .optional_computed()
                .requires_replace()
                .with_validator(checks::name),
                Attribute::number(
                    "mib",
                    "Budget of each replica in MiB, at least 16. Can be updated in place.",
                )
                .required()
                .with_validator(checks::memory_mib),
                Attribute::text("id", "ID of the cluster.").computed(),
            ],
        }
    }

    async fn create(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, ApplyError> {
        let org = ctx.organization(planned)?;
        let id =
            cluster_reference::require_id(ctx, &org, planned.text("cluster").unwrap_or_default()).await?;
        let created = planned.clone().with("organization", org.as_str()).with("id", id.to_string());
        self.update(ctx, &created, &created).await
    }

    async fn read(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
    ) -> Result<Option<AttributeMap>, Diagnostic> {
        let org = ctx.organization(state)?;
        let id = id_of::<ClusterId>(state, "cluster")?;
        // Unlike the storage status, the usage does not wake a hibernated cluster. It has no budget then.
        let bytes = match ctx.client().cluster_usage(&org, id).await {
            Ok(usage) => usage.memory.budget_bytes,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(client_diagnostic(&format!("read the memory budget of {id}"), &error)),
        };
        let mib = bytes.and_then(|bytes| u32::try_from(bytes >> 20).ok()).or(state.unsigned("mib"));
        Ok(Some(state.clone().with("mib", mib)))
    }

    async fn update(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
        planned: &AttributeMap,
    ) -> Result<AttributeMap, ApplyError> {
        let org = ctx.organization(state)?;
        let id = id_of::<ClusterId>(state, "cluster")?;
        set_budget(ctx, &org, id, planned.unsigned("mib"))
            .await
            .map_err(|error| operator_diagnostic(&format!("set the memory budget of {id}"), &error))?;
        Ok(planned.clone())
    }

    async fn delete(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic> {
        let org = ctx.organization(state)?;
        let id = id_of::<ClusterId>(state, "cluster")?;
        match set_budget(ctx, &org, id, Some(0)).await {
            Err(error) if !error.is_not_found() => {
                Err(operator_diagnostic(&format!("reset the memory budget of {id}"), &error))
            }
            _ => Ok(()),
        }
    }

    async fn import(&self, ctx: &RequestContext, id: &str) -> Result<AttributeMap, Diagnostic> {
        let state = cluster_reference::parse_import_id(ctx, id, &["organization", "cluster"]).await?;
        let cluster = state.get("cluster").clone();
        Ok(state.with("id", cluster))
    }
}

async fn set_budget(
    ctx: &RequestContext,
    org: &Slug,
    id: ClusterId,
    mib: Option<u32>,
) -> Result<(), ClientError> {
    let change = UpdateStorage { quota_memory_mib: mib, ..UpdateStorage::default() };
    ctx.client().update_store(org, id, &change).await.map(drop)
}
