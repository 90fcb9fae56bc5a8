//! `data.roadstead_cluster`: looks up an existing cluster.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{DataSource, RequestContext, client_diagnostic};
use crate::resources::{checks, link};
use crate::schema::{Attribute, Schema};
use crate::value::AttributeMap;

pub struct ClusterDataSource;

/// Parses the attribute `cluster`.
pub(super) fn cluster_reference(text: &str) -> Result<fleet_model::ClusterRef, Diagnostic> {
    text.parse().map_err(|_| {
        let reason = checks::reference(&text.into()).err().unwrap_or_default();
        Diagnostic::error("Invalid cluster", reason).for_attribute("cluster")
    })
}

#[async_trait]
impl DataSource for ClusterDataSource {
    fn type_name(&self) -> &'static str {
        "roadstead_cluster"
    }

    fn schema(&self) -> Schema {
        Schema {
            description: "Looks up an existing cluster by name or ID.",
            attributes: vec![
                Attribute::text("cluster", "Name or ID of the cluster.")
                    .required()
                    .with_validator(checks::reference),
                Attribute::text(
                    "organization",
                    "Organization that owns the cluster. Defaults to the provider's `organization`.",
                )
                .optional_computed()
                .with_validator(checks::name),
                Attribute::text("id", "Immutable cluster ID.").computed(),
                Attribute::text("name", "Name of the cluster.").computed(),
                Attribute::text("state", "State of the cluster: `creating`, `ready` or `deleting`.")
                    .computed(),
                Attribute::text(
                    "health",
                    "Health of the cluster, such as `healthy`, `degraded` or `unavailable`.",
                )
                .computed(),
                Attribute::text(
                    "health_reason",
                    "Cause of that health, such as `WebhookFailing`. Null if it needs none.",
                )
                .computed(),
                Attribute::text("health_message", "All causes of that health, in words.").computed(),
                Attribute::text(
                    "kubernetes_version",
                    "Kubernetes version of the cluster, for example `v1.36.0`.",
                )
                .computed(),
                Attribute::number("replicas", "Number of control plane replicas.").computed(),
                Attribute::text(
                    "cloud_provider",
                    "Cloud provider that creates the cluster's load balancers.",
                )
                .computed(),
                Attribute::bool("dual_stack", "True if the cluster supports IPv6 in addition to IPv4.")
                    .computed(),
                Attribute::text("token_algorithm", "Algorithm that signs service account tokens.").computed(),
                Attribute::text("pod_cidr", "IPv4 range of pods.").computed(),
                Attribute::text("service_cidr", "IPv4 range of Services.").computed(),
                Attribute::text("dns_domain", "DNS domain of Services and pods.").computed(),
                Attribute::bool(
                    "custom_pod_network",
                    "True if the built-in pod network and NetworkPolicy enforcement are off.",
                )
                .computed(),
                Attribute::bool("custom_service_proxy", "True if the built-in Service proxy is off.")
                    .computed(),
                Attribute::bool("custom_dns", "True if the built-in DNS server is off.").computed(),
                Attribute::bool("deletion_protection", "True if the manager refuses to delete the cluster.")
                    .computed(),
                Attribute::text("isolation", "Requested isolation: `shared` or `dedicated`.").computed(),
                Attribute::text(
                    "effective_isolation",
                    "`dedicated` if all replicas are on dedicated cells, otherwise `shared`.",
                )
                .computed(),
                Attribute::bool("quarantined", "True while the cluster is quarantined.").computed(),
                Attribute::text_list("cells", "IDs of the cells that host the cluster's replicas.")
                    .computed(),
                Attribute::text_map("labels", "Labels of the cluster.").computed(),
                Attribute::text(
                    "endpoint",
                    "URL of the Kubernetes API. Null if the fleet has no DNS domain.",
                )
                .computed(),
                Attribute::text("server_name", "TLS server name (SNI) of the cluster at the gateway.")
                    .computed(),
                Attribute::text_map("links", "URL of each link that the caller may open, by its name.")
                    .computed(),
                Attribute::text("created_at", "Creation time in RFC 3339 format.").computed(),
                Attribute::text("expires_at", "Time at which the time to live deletes the cluster, or null.")
                    .computed(),
            ],
        }
    }

    async fn read(&self, ctx: &RequestContext, config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let org = ctx.organization(config)?;
        let text = config.text("cluster").unwrap_or_default();
        let reference = cluster_reference(text)?;
        let cluster = ctx.client().cluster(&org, reference).await.map_err(|error| {
            client_diagnostic(&format!("read the cluster {text} of {org}"), &error).for_attribute("cluster")
        })?;

        let cells = cluster.cells.iter().map(|cell| cell.to_string().into()).collect();
        Ok(AttributeMap::default()
            .with("cluster", text)
            .with("organization", org.as_str())
            .with("id", cluster.id.to_string())
            .with("name", cluster.name.as_str())
            .with("state", cluster.state.as_str())
            .with("health", cluster.health.state.as_str())
            .with("health_reason", cluster.health.reason.map(|reason| reason.as_str()))
            .with("health_message", cluster.health.message.as_str())
            .with("kubernetes_version", cluster.kubernetes_version.as_str())
            .with("replicas", u32::from(cluster.replicas))
            .with("cloud_provider", cluster.provider.as_str())
            .with("dual_stack", cluster.spec.dual_stack)
            .with("custom_pod_network", cluster.spec.custom_pod_network)
            .with("custom_service_proxy", cluster.spec.custom_service_proxy)
            .with("custom_dns", cluster.spec.custom_dns)
            .with("token_algorithm", cluster.spec.token_algorithm.as_str())
            .with("pod_cidr", cluster.spec.pod_cidr.as_str())
            .with("service_cidr", cluster.spec.service_cidr.as_str())
            .with("dns_domain", cluster.spec.dns_domain.as_str())
            .with("deletion_protection", cluster.deletion_protection)
            .with("isolation", cluster.isolation.as_str())
            .with("effective_isolation", cluster.effective_isolation.as_str())
            .with("quarantined", cluster.quarantine.is_some())
            .with("cells", crate::value::TerraformValue::List(cells))
            .with("labels", &cluster.labels)
            .with("endpoint", cluster.endpoint.as_deref())
            .with("server_name", cluster.server_name.as_str())
            .with("links", link::urls_by_name(&cluster.links))
            .with("expires_at", cluster.expires_at.map(|time| time.to_string()))
            .with("created_at", cluster.created_at.to_string()))
    }
}
