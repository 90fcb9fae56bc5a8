//! `roadstead_plan`, `roadstead_subscription` and `roadstead_price_list`. All require the operator role.

use serde_json::Value;

use super::checks;
use super::rest::RestResource;
use crate::schema::Attribute;

/// The attribute that confirms lower limits. It is sent as a parameter, and is no field of the object.
pub(super) const ALLOW_LOWER_LIMITS: &str = "allow_lower_limits";

/// Adds the `configured` limits to a plan's `patch` that changes `clusters`. The manager would otherwise raise some of
/// them, and the plan would differ from its configuration.
pub(super) fn name_all_limits(patch: &mut Value, configured: &Value) {
    if let (Some(_), Some(limits)) = (patch.pointer("/limits/clusters"), configured["limits"].as_object()) {
        for (name, limit) in limits {
            patch["limits"][name] = limit.clone();
        }
    }
}

fn allow_lower_limits() -> Attribute {
    let description = "Allows a change that lowers a limit of an organization, or its clusters' share of one. Without \
         it, such a change fails and says whom it would hit.";
    Attribute { write_only: true, ..Attribute::bool(ALLOW_LOWER_LIMITS, description).sensitive() }
}

pub const PLAN: RestResource = RestResource {
    type_name: "roadstead_plan",
    description: "A set of limits and prices for organizations. It requires the operator role. For the built-in plan \
     `sign-up`, set every limit, because an unset one has a built-in value. Import it as `NAME`.",
    path: "/api/v1/fleet/plans/{name}",
    attributes: plan_attributes,
};

pub const SUBSCRIPTION: RestResource = RestResource {
    type_name: "roadstead_subscription",
    description: "The plan and the suspension of one organization. It requires the operator role. Destroying it \
     gives the organization the plan `unlimited`. Import it as `ORGANIZATION`.",
    path: "/api/v1/organizations/{organization}/subscription",
    attributes: subscription_attributes,
};

pub const PRICE_LIST: RestResource = RestResource {
    type_name: "roadstead_price_list",
    description: "The prices of all plans that have none of their own. It requires the operator role. An unset price \
     is zero. Past usage keeps its prices. Import it with any ID.",
    path: "/api/v1/fleet/prices",
    attributes: || {
        price_attributes(
            Attribute::text("currency", "An ISO 4217 code. The default is `USD`.").optional_computed(),
        )
    },
};

fn plan_attributes() -> Vec<Attribute> {
    let limits = vec![
        Attribute::number("clusters", "Clusters, including forks."),
        Attribute::number("replicas", "Control plane replicas of all clusters."),
        Attribute::number("memory_mib", "Memory budgets of all control planes, in MiB."),
        Attribute::number("storage_mib", "Storage for the Kubernetes objects of all clusters, in MiB."),
        Attribute::number("backup_mib", "Backup space of all clusters, in MiB."),
        Attribute::number("machines", "Sum of the sizes of all node pools."),
        Attribute::number("vcpus", "Virtual CPUs of those machines."),
        Attribute::number("load_balancers", "Load balancers of all clusters."),
        Attribute::number("volume_gib", "Cloud volumes and snapshots of all clusters, in GiB."),
        Attribute::number("requests_per_minute", "Requests to the management API, for each manager."),
        Attribute::number("changes_per_hour", "Those requests that create or change something."),
        Attribute::number("deleted_clusters", "Deleted clusters that are not purged yet."),
        Attribute::number("dedicated_cells", "Dedicated cells, including those for quarantines."),
        Attribute::number("members", "Members, including invited ones."),
        Attribute::number("api_tokens", "API tokens, including those of service accounts."),
        Attribute::number("service_accounts", "Service accounts."),
        // A configuration of the plan `sign-up` from before this limit must not differ from its built-in value.
        Attribute::number("max_links", "Links of all clusters.").ignored_if_unset(),
        Attribute::bool(
            "allow_public_links",
            "Allows links that anyone can open. Without it, they are forbidden.",
        ),
    ];
    vec![
        Attribute::text("name", "Name of the plan.")
            .required()
            .requires_replace()
            .with_validator(checks::name),
        Attribute::single("limits", "The limits of each organization. An unset one does not apply.", limits),
        allow_lower_limits(),
        Attribute::text("shard", "The shard to which an organization moves when it gets this plan.")
            .with_validator(checks::name),
        Attribute::single(
            "prices",
            "The plan's own prices, in which an unset one is zero. Without them, `roadstead_price_list` applies.",
            price_attributes(Attribute::text("currency", "An ISO 4217 code.").required()),
        ),
    ]
}

fn subscription_attributes() -> Vec<Attribute> {
    vec![
        Attribute::text("plan", "Name of the plan.").default(fleet_model::plan::UNLIMITED_PLAN),
        Attribute::bool(
            "suspended",
            "Hibernates the organization's clusters, and lets it only read and delete.",
        )
        .default(false),
        Attribute::text("suspension_reason", "The reason that its members and clients see."),
        allow_lower_limits(),
    ]
}

fn price_attributes(currency: Attribute) -> Vec<Attribute> {
    let machine_type = vec![
        Attribute::text("name", "Name of the machine type.").required(),
        Attribute::number("machine_hour", "Price of one machine for an hour.").required(),
        Attribute::number(
            "spot_machine_hour",
            "Price of one spot machine for an hour. Defaults to `machine_hour`.",
        ),
    ];

    vec![
        currency,
        Attribute::text(
            "start_date",
            "The day in UTC from which the prices apply, such as `2030-01-01`. They never apply before they are saved.",
        ),
        Attribute::number("control_plane_active_hour", "Price of an active control plane for an hour."),
        Attribute::number("control_plane_idle_hour", "Price of an idle control plane for an hour."),
        Attribute::number(
            "control_plane_hibernated_hour",
            "Price of a hibernated control plane for an hour.",
        ),
        Attribute::number(
            "replicated_active_hour",
            "Price of an active control plane with three or five replicas. Defaults to that of one replica.",
        ),
        Attribute::number("replicated_idle_hour", "The same for an idle control plane."),
        Attribute::number("replicated_hibernated_hour", "The same for a hibernated control plane."),
        Attribute::number("dedicated_cell_hour", "Additional price of each dedicated cell for an hour."),
        Attribute::number(
            "machine_hour",
            "Price for an hour of a machine whose type has no price of its own.",
        ),
        Attribute::number("load_balancer_hour", "Price of a load balancer for an hour."),
        Attribute::number("volume_gib_hour", "Price of one GiB of cloud volumes for an hour."),
        Attribute::number("snapshot_gib_hour", "Price of one GiB of volume snapshots for an hour."),
        Attribute::number("backup_gib_hour", "Price of one GiB of backups for an hour."),
        Attribute::number("link_hour", "Price of a link for an hour."),
        Attribute::number("link_sent_gib", "Price of one GiB that links send to their visitors."),
        Attribute::set("machine_types", "Prices of single machine types.", machine_type),
    ]
}
