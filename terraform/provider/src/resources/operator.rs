//! `roadstead_operator`: a person with the operator or the support role.

use fleet_model::accounts::StaffRole;

use super::checks;
use super::rest::RestResource;
use crate::schema::Attribute;
use crate::value::TerraformValue;

pub const RESOURCE: RestResource = RestResource {
    type_name: "roadstead_operator",
    description: "Invites a person to operate or support the fleet. It requires the operator role. If the invitation expires, the \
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
        Attribute::text("role", "`operator`, which is the default, or `support` for read-only access.")
            .optional_computed()
            .requires_replace()
            .with_validator(check_role),
        Attribute::text("secret", "The invitation code, if the fleet has no mail server and the provider has `store_invitation_codes = true`.")
            .computed()
            .sensitive(),
    ]
}

fn check_role(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    text.parse::<StaffRole>().map(drop).map_err(checks::to_sentence)
}

/// Requires the form in which the manager returns an address, so that a refresh shows no change.
pub(super) fn check_email(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    match text.parse::<fleet_model::EmailAddress>() {
        Ok(email) if email.as_str() == text => Ok(()),
        _ => Err(format!("{text:?} is not an email address in lowercase.")),
    }
}
