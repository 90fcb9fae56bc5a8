//! `data.roadstead_fleet_members`: the managers, cells, gateways, edges and cloud providers of the fleet.

use async_trait::async_trait;
use fleet_model::fleet::FleetMember;

use crate::diagnostic::Diagnostic;
use crate::resource::{DataSource, RequestContext, operator_diagnostic};
use crate::schema::{Attribute, Schema};
use crate::value::{AttributeMap, TerraformValue};

pub struct FleetMembersDataSource;

#[async_trait]
impl DataSource for FleetMembersDataSource {
    fn type_name(&self) -> &'static str {
        "roadstead_fleet_members"
    }

    fn schema(&self) -> Schema {
        let member = [
            Attribute::text("id", "ID of the member."),
            Attribute::text("role", "`manager`, `cell`, `gateway`, `edge` or `provider`."),
            Attribute::text("name", "Name of the member, unique within its role."),
            Attribute::text("zone", "Failure domain of the member."),
            Attribute::text("host", "Machine on which the member runs."),
            Attribute::bool("dedicated", "Whether the member is a dedicated cell."),
            Attribute::bool(
                "unconfined",
                "Whether the kernel of a cell, gateway or edge lacks Landlock or seccomp.",
            ),
            Attribute::text(
                "address",
                "`HOST:PORT` of the member's gRPC service, at which managers probe a gateway, or at which nodes \
                 reach an edge.",
            ),
            Attribute::text("admin_address", "`HOST:PORT` of the member's admin port. Null if it has none."),
            Attribute::text("version", "Roadstead version that the member runs."),
            Attribute::bool("online", "Whether the member has sent a heartbeat recently."),
            Attribute::text(
                "certificate_expires_at",
                "Expiration time of the member's certificate in RFC 3339 format.",
            ),
        ];
        Schema {
            description: "Lists the managers, cells, gateways, edges and cloud providers of the fleet. It requires the \
             operator role.",
            attributes: vec![
                Attribute::set("members", "All members.", member.map(Attribute::computed).into()).computed(),
            ],
        }
    }

    async fn read(&self, ctx: &RequestContext, _config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let members = ctx
            .client()
            .fleet_members()
            .await
            .map_err(|error| operator_diagnostic("list the fleet's members", &error))?;
        let members = members.iter().map(to_value).collect();
        Ok(AttributeMap::default().with("members", TerraformValue::List(members)))
    }
}

fn to_value(member: &FleetMember) -> TerraformValue {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    AttributeMap::default()
        .with("id", member.id.to_string())
        .with("role", member.role.as_str())
        .with("name", member.name.as_str())
        .with("zone", member.zone.as_str())
        .with("host", member.host.as_str())
        .with("dedicated", member.dedicated)
        .with("unconfined", member.unconfined)
        .with("address", non_empty(&member.address))
        .with("admin_address", non_empty(&member.admin_address))
        .with("version", member.build.version.as_str())
        .with("online", member.online)
        .with("certificate_expires_at", member.certificate_expires_at.to_string())
        .into()
}
