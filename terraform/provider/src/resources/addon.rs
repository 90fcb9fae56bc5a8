//! `roadstead_addon` and `roadstead_addon_catalog_entry`.

use super::checks;
use super::rest::RestResource;
use crate::schema::Attribute;

pub(super) const TYPE: &str = "roadstead_addon";

pub const ADDON: RestResource = RestResource {
    type_name: TYPE,
    description: "Installs an add-on from the catalog in a cluster. It does not wait until the add-on is healthy. \
     Import it as `ORGANIZATION/CLUSTER/NAME`.",
    path: "/api/v1/organizations/{organization}/clusters/{cluster}/addons/{name}",
    attributes: addon_attributes,
};

pub const CATALOG_ENTRY: RestResource = RestResource {
    type_name: "roadstead_addon_catalog_entry",
    description: "An add-on that every cluster can install. It requires the operator role. Import it by its name.",
    path: "/api/v1/fleet/addons/{name}",
    attributes: entry_attributes,
};

fn name() -> Attribute {
    Attribute::text("name", "Name of the add-on, such as `traefik`.")
        .required()
        .requires_replace()
        .with_validator(checks::name)
}

fn addon_attributes() -> Vec<Attribute> {
    let version =
        Attribute::text("version", "Changing it upgrades the add-on. Defaults to the catalog's default.");
    vec![name(), version.optional_computed()]
}

fn entry_attributes() -> Vec<Attribute> {
    let manifest = vec![
        Attribute::text("version", "The version of the add-on to which the file belongs.").required(),
        Attribute::text("url", "The file's `https` URL. Every tenant can read it.").required(),
        Attribute::text("sha256", "The file's SHA-256 digest.").required(),
    ];
    vec![
        name(),
        Attribute::text("description", "One line that the catalog shows."),
        Attribute::text("default_version", "The version that is installed if a cluster names none.")
            .required(),
        Attribute::set("manifests", "The files of all versions.", manifest).required(),
        Attribute::text(
            "ca_pem",
            "CA certificates of the servers that have the files. Defaults to the root CAs.",
        ),
    ]
}
