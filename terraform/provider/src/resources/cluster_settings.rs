//! `roadstead_cluster_settings`: the settings of a cluster that can be changed while it serves.

use super::rest::RestResource;
use crate::schema::Attribute;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_cluster_settings",
    description: "The settings of one cluster, which can all be updated in place. It requires the admin role. \
     Destroying it restores the defaults. Import it as `ORGANIZATION/CLUSTER`.",
    path: "/api/v1/organizations/{organization}/clusters/{cluster}/settings",
    attributes,
};

fn attributes() -> Vec<Attribute> {
    vec![
        // One attribute per field of `ControlPlaneSettings`.
        Attribute::text(
            "release_channel",
            "`rapid`, `regular` or `stable`. If set, the cluster is upgraded automatically to the channel's version.",
        ),
        Attribute::single(
            "maintenance_window",
            "The times at which automatic upgrades may happen, in UTC. By default, they may happen at any time.",
            vec![
                Attribute::text_list(
                    "days",
                    "Days on which the window opens, such as `saturday`. The default is every day.",
                ),
                Attribute::text(
                    "start",
                    "Time at which the window opens, as `HH:MM`. The default is midnight.",
                ),
                Attribute::number(
                    "duration_hours",
                    "From 1 to 24. The default is 4 if `start` is set, and otherwise 24.",
                ),
            ],
        ),
        Attribute::single(
            "audit",
            "The auditing of requests to the Kubernetes API.",
            vec![Attribute::text(
                "policy",
                "Text of a `Policy` of `audit.k8s.io/v1`. By default, the metadata of changes is recorded.",
            )],
        ),
        Attribute::number(
            "idle_after_seconds",
            "Seconds without writes after which the cluster becomes idle, at least 60. With 0, it never does. The \
             default is set by the operator.",
        ),
    ]
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_setting_has_an_attribute() {
        let settings = serde_json::to_value(fleet_model::ControlPlaneSettings::default()).unwrap();
        let mut expected: Vec<&str> = settings.as_object().unwrap().keys().map(String::as_str).collect();
        let mut actual: Vec<&str> = super::attributes().iter().map(|attribute| attribute.name).collect();
        expected.sort_unstable();
        actual.sort_unstable();
        assert_eq!(actual, expected);
    }
}
