//! `roadstead_link`: an HTTPS address for a Service.

use std::collections::BTreeMap;

use fleet_model::link::{LinkSummary, share_principal};

use super::checks;
use super::rest::RestResource;
use crate::schema::Attribute;
use crate::value::TerraformValue;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_link",
    description: "An HTTPS address for one port of a Service. By default, only people with `edit` in the Service's \
     namespace can open it, after signing in. It does not wait until the Service serves. Import it as \
     `ORGANIZATION/CLUSTER/NAME`.",
    path: "/api/v1/organizations/{organization}/clusters/{cluster}/links/{name}",
    attributes,
};

fn attributes() -> Vec<Attribute> {
    let target = vec![
        Attribute::text("namespace", "Namespace of the Service.").required(),
        Attribute::text("service", "Name of the Service.").required(),
        Attribute::text("port", "Number or name of one of the Service's ports.").required(),
    ];
    vec![
        Attribute::text("name", "Name of the link, with which its host name begins. At most 30 characters.")
            .required()
            .requires_replace()
            .with_validator(checks::name),
        Attribute::single("target", "The Service to which the link leads.", target).required().sent_whole(),
        Attribute::text(
            "host_header",
            "The `Host` to send, such as the name that an ingress controller's routes expect. Defaults to the link's \
             own host name.",
        ),
        Attribute::bool(
            "public",
            "If true, anyone can open the link without signing in, unless the organization, its plan or the \
             cluster's confinement forbids that. It requires admin rights on the cluster.",
        )
        .default(false),
        Attribute::text_set(
            "shared_with",
            "More people who may open the link, in lowercase: email addresses, or `sso:NAME`. Someone who is no \
             member is invited as a guest by email. If the fleet has no mail server, use `roadstead_member` first.",
        )
        .with_validator(check_people)
        .sent_whole(),
        Attribute::text("url", "URL of the link. It does not change when the cluster is renamed.").computed(),
    ]
}

/// Requires the form in which the manager returns a person, so that a refresh shows no change.
fn check_people(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::List(items) = value else { return Ok(()) };
    for item in items {
        let TerraformValue::Text(text) = item else { return Err("An item must not be null.".to_owned()) };
        if share_principal(text).as_ref() != Some(text) {
            return Err(format!("{text:?} is not an email address or sso:NAME in lowercase."));
        }
    }
    Ok(())
}

/// Returns the value of a cluster's attribute `links`.
pub(crate) fn urls_by_name(links: &[LinkSummary]) -> TerraformValue {
    let urls: BTreeMap<String, String> =
        links.iter().map(|link| (link.name.to_string(), link.url.clone())).collect();
    TerraformValue::from(&urls)
}

#[cfg(test)]
mod tests {
    use fleet_model::link::{CreateLink, UpdateLink};
    use fleet_model::merge_patch;
    use serde_json::{Value, json};

    use super::*;
    use crate::plan::plan;
    use crate::resource::Resource;
    use crate::value::AttributeMap;

    /// Returns a link's fields, with `changes` applied.
    fn web(changes: &Value) -> Value {
        let mut link = json!({
            "name": "web",
            "target": {"namespace": "web", "service": "api", "port": "80"},
            "public": false,
            "shared_with": ["ann@example.com"],
        });
        merge_patch::apply(&mut link, changes);
        link
    }

    fn to_attributes(object: &Value) -> AttributeMap {
        let value = TerraformValue::from_json(object.to_string().as_bytes()).unwrap();
        RESOURCE.schema().conform(value).unwrap().unwrap()
    }

    #[test]
    fn a_creation_is_a_request_that_the_manager_accepts() {
        for changes in [json!({}), json!({"shared_with": null, "public": null}), json!({"shared_with": []})] {
            let planned = plan(&RESOURCE.schema(), None, &to_attributes(&web(&changes))).state;
            let body = RESOURCE.patch(&AttributeMap::default(), &planned);
            let request: CreateLink = serde_json::from_value(body).unwrap();
            assert!(request.validate().is_empty() && !request.public, "{changes}");
        }
    }

    #[test]
    fn changes_and_drift_are_corrected_in_place() {
        let target = |port: &str| json!({"target": {"namespace": "web", "service": "api", "port": port}});
        for (configured, observed, expected) in [
            (json!({}), json!({}), json!({})),
            (json!({"shared_with": null}), json!({"shared_with": []}), json!({})),
            (json!({"target": {"port": "http"}}), json!({}), target("http")),
            (json!({}), json!({"target": {"port": "http"}}), target("80")),
            (json!({"shared_with": null}), json!({}), json!({"shared_with": []})),
            (json!({}), json!({"shared_with": []}), json!({"shared_with": ["ann@example.com"]})),
            (json!({"public": null}), json!({"public": true}), json!({"public": false})),
            (json!({}), json!({"host_header": "shop.example.com"}), json!({"host_header": null})),
        ] {
            let config = to_attributes(&web(&configured));
            let state = RESOURCE.refreshed(config.clone(), &web(&observed));
            let planned = plan(&RESOURCE.schema(), Some(&state), &config);
            assert!(planned.requires_replace.is_empty(), "{configured} | {observed}");

            let patch = RESOURCE.patch(&state, &planned.state);
            assert_eq!(patch, expected, "{configured} | {observed}");
            serde_json::from_value::<UpdateLink>(patch).unwrap();
        }
    }

    #[test]
    fn people_are_written_as_the_manager_stores_them() {
        for (person, is_valid) in [
            (json!("ann@example.com"), true),
            (json!("sso:bob"), true),
            (json!("Ann@example.com"), false),
            (json!("role:viewer"), false),
            (json!(null), false),
        ] {
            let config = to_attributes(&json!({"shared_with": [person]}));
            assert_eq!(RESOURCE.schema().check(&config).is_empty(), is_valid, "{person}");
        }
    }
}
