//! `roadstead_audit_sink`: the webhook or bucket that receives a cluster's Kubernetes audit log.

use super::rest::RestResource;
use crate::schema::Attribute;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_audit_sink",
    description: "The webhook or bucket that receives one cluster's Kubernetes audit log. It requires the admin role. \
     Destroying it stops the delivery. Import it as `ORGANIZATION/CLUSTER`.",
    path: "/api/v1/organizations/{organization}/clusters/{cluster}/audit-sink",
    attributes,
};

fn attributes() -> Vec<Attribute> {
    vec![
        Attribute::text("kind", "`webhook`, which is the default, or `s3`."),
        Attribute::text("url", "HTTPS URL of the webhook, or of the bucket with an optional prefix.")
            .required(),
        Attribute::text(
            "ca_pem",
            "CAs that the server's certificate must come from. Defaults to the public CAs.",
        ),
        Attribute::text("region", "Region of the bucket. Defaults to `us-east-1`."),
        Attribute::text("access_key_id", "ID of the bucket's access key."),
        Attribute::text("secret", "The bucket's secret access key, or the webhook's bearer token.")
            .sensitive(),
    ]
}
