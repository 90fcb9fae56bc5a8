//! Converts the links of an assignment to the form that the cluster's controller publishes.

use api_helpers::links::LinkEdge;
use fleet_model::link_directives::{EdgeAddress, LinkDirective};
use tenant_controllers::{LinkSettings, LinkSpec};

use crate::assignments::ClusterAssignment;

pub(crate) fn link_settings(assignment: &ClusterAssignment) -> LinkSettings {
    let desired = &assignment.directives.links;
    if desired.links.is_empty() {
        return LinkSettings::default();
    }

    let to_spec = |link: LinkDirective| {
        let LinkDirective { id, name, url, namespace, service, port } = link;
        LinkSpec { id, name, url, namespace, service, port }
    };
    let to_edge = |EdgeAddress { address, key_hash }| LinkEdge { address, key_hash };
    LinkSettings {
        cluster_id: assignment.cluster.to_string(),
        links: desired.links.iter().cloned().map(to_spec).collect(),
        edges: desired.edges.iter().cloned().map(to_edge).collect(),
    }
}
