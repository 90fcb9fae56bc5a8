//! The ephemeral resources: credentials that Terraform stores in neither the plan nor the state.
//!
//! Terraform opens one in the plan and again in the apply. Each opening creates new credentials, so all of them
//! expire, also if the run is killed.

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::api_token::ApiTokenResource;
use super::enrollment_token::EnrollmentTokenIssuer;
use super::join_token::JoinTokenIssuer;
use super::service_account_token::ServiceAccountTokenResource;
use super::{checks, cluster_reference, kubeconfig};
use crate::diagnostic::Diagnostic;
use crate::resource::{EphemeralResource, RequestContext, Resource, client_diagnostic};
use crate::schema::{Attribute, AttributeSource, OnChange, Schema};
use crate::value::AttributeMap;

/// Long enough for an apply or a machine's first boot. Every plan creates a token, so they must not pile up.
const DEFAULT_LIFETIME_SECONDS: u32 = 3600;

static TOKENS: [EphemeralToken; 4] = [
    EphemeralToken {
        issuer: &ApiTokenResource,
        description: "An API token of an organization, for example for a second configuration of this provider.",
        revoke_on_close: true,
    },
    EphemeralToken {
        issuer: &ServiceAccountTokenResource,
        description: "An API token with the name and the role of a service account.",
        revoke_on_close: true,
    },
    EphemeralToken {
        issuer: &JoinTokenIssuer,
        description: "A token with which machines join a cluster as nodes. Pass it to a provisioner or to a write-only argument.",
        revoke_on_close: false,
    },
    EphemeralToken {
        issuer: &EnrollmentTokenIssuer,
        description: "A single-use token with which one cell, gateway, edge or cloud provider joins the fleet. It requires the \
         operator role. Pass it to a provisioner or to a write-only argument.",
        revoke_on_close: false,
    },
];

pub fn all() -> Vec<Box<dyn EphemeralResource>> {
    let mut all: Vec<Box<dyn EphemeralResource>> = vec![Box::new(ClusterCredentials)];
    for token in TOKENS {
        all.push(Box::new(token));
    }
    all
}

/// Creates and deletes one kind of token.
#[async_trait]
pub(super) trait TokenIssuer: Sync {
    fn token_type(&self) -> &'static str;

    fn attributes(&self) -> Vec<Attribute>;

    async fn issue(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic>;

    async fn revoke(&self, ctx: &RequestContext, issued: &AttributeMap) -> Result<(), Diagnostic>;
}

/// A lasting token also has an ephemeral form, with the same name and attributes.
#[async_trait]
impl<R: Resource> TokenIssuer for R {
    fn token_type(&self) -> &'static str {
        self.type_name()
    }

    fn attributes(&self) -> Vec<Attribute> {
        self.schema().attributes
    }

    async fn issue(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        self.create(ctx, planned).await.map_err(|error| error.diagnostic)
    }

    async fn revoke(&self, ctx: &RequestContext, issued: &AttributeMap) -> Result<(), Diagnostic> {
        self.delete(ctx, issued).await
    }
}

/// A token that each run creates anew.
#[derive(Clone, Copy)]
struct EphemeralToken {
    issuer: &'static dyn TokenIssuer,
    description: &'static str,
    /// The default of the attribute. A machine may use its token only after the apply has ended.
    revoke_on_close: bool,
}

#[async_trait]
impl EphemeralResource for EphemeralToken {
    fn type_name(&self) -> &'static str {
        self.issuer.token_type()
    }

    fn schema(&self) -> Schema {
        let mut attributes = self.issuer.attributes();
        for attribute in &mut attributes {
            attribute.on_change = OnChange::InPlace;
            attribute.unreadable = false;
            if attribute.name == "expires_in_seconds" {
                attribute.description = "Lifetime of the token in seconds.";
                attribute.source = AttributeSource::Default(DEFAULT_LIFETIME_SECONDS.into());
            }
        }
        let description = "If true, the token is deleted as soon as the plan or the apply no longer needs it. Otherwise \
                           it lasts until it expires.";
        attributes.push(Attribute::bool("revoke_on_close", description).default(self.revoke_on_close));
        Schema { description: self.description, attributes }
    }

    async fn open(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        self.issuer.issue(ctx, planned).await
    }

    async fn close(&self, ctx: &RequestContext, result: &AttributeMap) -> Result<(), Diagnostic> {
        if result.bool("revoke_on_close") == Some(true) {
            self.issuer.revoke(ctx, result).await
        } else {
            Ok(())
        }
    }
}

struct ClusterCredentials;

#[async_trait]
impl EphemeralResource for ClusterCredentials {
    fn type_name(&self) -> &'static str {
        "roadstead_cluster_credentials"
    }

    fn schema(&self) -> Schema {
        let mut attributes = vec![
            Attribute::text("cluster", "ID of the cluster. Its name works only if the cluster exists before the plan.")
                .required()
                .with_validator(checks::reference),
            Attribute::text("organization", "Organization that owns the cluster. Defaults to the provider's `organization`.")
                .optional_computed()
                .with_validator(checks::name),
            Attribute::number(
                "expires_in_seconds",
                "If set, the result has a client certificate with this lifetime instead of a token. Use it if an apply \
                 needs the cluster for more than 15 minutes. The minimum is 600.",
            )
            .with_validator(checks::certificate_seconds),
            Attribute::text("token", "Bearer token that is valid for 15 minutes. Null with `expires_in_seconds`.")
                .computed()
                .sensitive(),
        ];
        attributes.extend(kubeconfig::output_attributes());
        let description = "Short-lived credentials for a cluster, with which the `kubernetes` and `helm` providers can \
             be configured in the apply that creates it. They have the permissions of the identity that this provider \
             authenticates as. `client_certificate` and `client_key` are null without `expires_in_seconds`.";
        Schema { description, attributes }
    }

    async fn open(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        if planned.unsigned("expires_in_seconds").is_some() {
            return kubeconfig::issue(ctx, planned).await;
        }
        let org = ctx.organization(planned)?;
        let reference = planned.text("cluster").unwrap_or_default();
        let id = cluster_reference::require_id(ctx, &org, reference).await?;
        let path = format!("{}/token", client_rest::cluster_path(&org, id));
        let issued = ctx.client().post::<Value>(&path, None::<&()>).await;
        let issued =
            issued.map_err(|error| client_diagnostic(&format!("issue a token for {reference}"), &error))?;
        Ok(AttributeMap::default()
            .with("organization", org.as_str())
            .with("host", issued["server"].as_str())
            .with("tls_server_name", issued["tls_server_name"].as_str())
            .with("cluster_ca_certificate", issued["ca_pem"].as_str())
            .with("token", issued["token"].as_str())
            .with("expires_at", issued["expires_at"].as_str())
            // kubectl reads JSON too. In YAML, it would take a cluster named `on` or `no` for a boolean.
            .with("kubeconfig", serde_json::to_string_pretty(&token_kubeconfig(reference, &issued)).ok()))
    }
}

/// Returns a kubeconfig with the context `name` for the manager's `ClusterAccessToken`.
fn token_kubeconfig(name: &str, issued: &Value) -> Value {
    let ca = STANDARD.encode(issued["ca_pem"].as_str().unwrap_or_default());
    let mut cluster = json!({"server": issued["server"], "certificate-authority-data": ca});
    if let Some(server_name) = issued["tls_server_name"].as_str() {
        cluster["tls-server-name"] = server_name.into();
    }
    let mut context = json!({"cluster": name, "user": name});
    if let Some(namespace) = issued["namespace"].as_str() {
        context["namespace"] = namespace.into();
    }
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": name, "user": {"token": issued["token"]}}],
        "contexts": [{"name": name, "context": context}],
        "current-context": name,
    })
}
