//! `roadstead_operator`: a person with the operator role.

use super::rest::RestResource;
use crate::schema::Attribute;
use crate::value::TerraformValue;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_operator",
    description: "Invites a person to operate the fleet. It requires the operator role. If the invitation expires, the \
     next apply sends a new one. Import it as `EMAIL`.",
    path: "/api/v1/fleet/operators/{name}",
    attributes,
};

fn attributes() -> Vec<Attribute> {
    vec![
        Attribute::text("name", "The person's email address, in lowercase.")
            .required()
            .requires_replace()
            .with_validator(check_email),
        Attribute::text("secret", "The invitation code, if the fleet has no mail server and the provider has `store_invitation_codes = true`.")
            .computed()
            .sensitive(),
    ]
}

/// Requires the form in which the manager returns an address, so that a refresh shows no change.
pub(super) fn check_email(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    match text.parse::<fleet_model::EmailAddress>() {
        Ok(email) if email.as_str() == text => Ok(()),
        _ => Err(format!("{text:?} is not an email address in lowercase.")),
    }
}
