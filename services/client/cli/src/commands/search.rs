//! The commands with which staff find a customer: `roadstead fleet search`, `fleet clusters`, and `fleet org list|get`.

use anyhow::Result;
use base_ids::Slug;
use client_rest::ManagerClient;
use fleet_model::Cluster;
use fleet_model::plan::Subscription;
use fleet_model::search::{OrganizationSummary, SearchResult};
use serde_json::json;

use super::people::MEMBER_COLUMNS;
use crate::args::OutputFormat;
use crate::output::{TableColumns, age, print_document, print_fields, print_line, print_list, print_stderr};

const RESULT_COLUMNS: TableColumns<SearchResult> = TableColumns {
    names: &["KIND", "NAME", "ORGANIZATION", "ID"],
    optional: &["ID"],
    row: |found| {
        let organization = found.organization.as_ref().map_or_else(|| "-".to_owned(), Slug::to_string);
        vec![found.kind.as_str().to_owned(), found.name.clone(), organization, found.id.clone()]
    },
};

const CLUSTER_COLUMNS: TableColumns<Cluster> = TableColumns {
    names: &["ORGANIZATION", "NAME", "STATE", "VERSION", "ID", "AGE", "REASON"],
    optional: &["ID", "AGE", "VERSION"],
    row: |cluster| {
        vec![
            cluster.organization.to_string(),
            cluster.name.to_string(),
            cluster.health.state.as_str().to_owned(),
            cluster.kubernetes_version.clone(),
            cluster.id.to_string(),
            age(cluster.created_at),
            cluster.health.message.clone(),
        ]
    },
};

const ORGANIZATION_COLUMNS: TableColumns<OrganizationSummary> = TableColumns {
    names: &["NAME", "STATE", "PLAN", "CLUSTERS", "ID", "AGE"],
    optional: &["ID", "AGE"],
    row: |OrganizationSummary { organization, subscription, clusters }| {
        vec![
            organization.name.to_string(),
            state_of(subscription),
            subscription.plan.to_string(),
            clusters.to_string(),
            organization.id.to_string(),
            age(organization.created_at),
        ]
    },
};

pub(super) async fn search(client: &ManagerClient, text: &str, output: OutputFormat) -> Result<()> {
    let results = client.search_fleet(text).await?;
    print_list(output, &results.items, &RESULT_COLUMNS)?;
    if results.truncated {
        print_stderr("more resources match; use a longer text, or ORGANIZATION/NAME for a cluster");
    }
    Ok(())
}

pub(super) async fn clusters(
    client: &ManagerClient,
    org: Option<&Slug>,
    cell: Option<&Slug>,
    output: OutputFormat,
) -> Result<()> {
    let clusters = match org {
        Some(org) => client.clusters(org).await?,
        None => client.fleet_clusters(cell).await?,
    };
    print_list(output, &clusters, &CLUSTER_COLUMNS)
}

pub(super) async fn organizations(client: &ManagerClient, output: OutputFormat) -> Result<()> {
    print_list(output, &client.fleet_organizations().await?, &ORGANIZATION_COLUMNS)
}

pub(super) async fn organization(client: &ManagerClient, name: &Slug, output: OutputFormat) -> Result<()> {
    let (organization, subscription, clusters, members) = futures::try_join!(
        client.organization(name),
        client.subscription(name),
        client.clusters(name),
        client.members(name)
    )?;
    if !output.is_table() {
        let document = json!({"organization": organization, "subscription": subscription, "clusters": clusters, "members": members});
        return print_document(output, &document);
    }

    print_fields(&[
        ("Name", name.to_string()),
        ("ID", organization.id.to_string()),
        ("State", state_of(&subscription)),
        ("Plan", subscription.plan.to_string()),
    ])?;
    print_line("\nClusters:")?;
    print_list(output, &clusters, &CLUSTER_COLUMNS)?;
    print_line("\nMembers:")?;
    print_list(output, &members, &MEMBER_COLUMNS)
}

fn state_of(subscription: &Subscription) -> String {
    match (subscription.suspended, &subscription.suspension_reason) {
        (false, _) => "active".to_owned(),
        (true, None) => "suspended".to_owned(),
        (true, Some(reason)) => format!("suspended ({reason})"),
    }
}
