//! `roadstead cluster …` and `roadstead operation …`.

use std::collections::BTreeMap;

use anyhow::Result;
use base_ids::Slug;
use fleet_client::ManagerClient;
use fleet_model::labels::LabelsPatch;
use fleet_model::replication::MoveReplica;
use fleet_model::{ClusterSpec, CreateCluster, CreateJoinToken, Hibernation, UpdateCluster};

use super::{connect, deletion, wait};
use crate::args::{ClusterCommand, ConnectionArgs, LabelChange, OperationCommand, WaitArgs};
use crate::exit::CliError;
use crate::output::{TableColumns, age, print_line, print_list, print_one, print_stderr, sanitize};

pub(super) const CLUSTER_COLUMNS: TableColumns<fleet_model::Cluster> = TableColumns {
    names: &["NAME", "STATE", "ACTIVITY", "VERSION", "REPLICAS", "ID", "AGE"],
    row: |cluster| {
        let (state, activity) = match cluster.unavailable {
            Some(_) => ("unavailable", "-"),
            None => (cluster.state.as_str(), cluster.activity.as_str()),
        };
        vec![
            cluster.name.to_string(),
            state.to_owned(),
            activity.to_owned(),
            cluster.kubernetes_version.clone(),
            cluster.replicas.to_string(),
            cluster.id.to_string(),
            age(cluster.created_at),
        ]
    },
};

/// The cluster columns plus the cloud provider, for fleets that have several.
const CLUSTER_COLUMNS_WITH_PROVIDER: TableColumns<fleet_model::Cluster> = TableColumns {
    names: &["NAME", "STATE", "ACTIVITY", "VERSION", "REPLICAS", "PROVIDER", "ID", "AGE"],
    row: |cluster| {
        let mut row = (CLUSTER_COLUMNS.row)(cluster);
        row.insert(5, if cluster.provider.is_empty() { "-".to_owned() } else { cluster.provider.clone() });
        row
    },
};

const OPERATION_COLUMNS: TableColumns<fleet_model::Operation> = TableColumns {
    names: &["ID", "KIND", "TARGET", "STATE", "PROGRESS", "ACTOR", "MESSAGE", "AGE"],
    row: |operation| {
        vec![
            operation.id.to_string(),
            operation.kind.as_str().to_owned(),
            operation.target.clone(),
            operation.state.as_str().to_owned(),
            format!("{}%", operation.progress),
            operation.actor.as_ref().map_or_else(|| "-".to_owned(), |actor| actor.name.clone()),
            operation.message.clone(),
            age(operation.created_at),
        ]
    },
};

const JOIN_TOKEN_COLUMNS: TableColumns<fleet_model::JoinTokenInfo> = TableColumns {
    names: &["ID", "EXPIRES", "DESCRIPTION"],
    row: |token| {
        let expires = token.expires_at.map_or_else(|| "never".to_owned(), |at| at.to_string());
        vec![token.id.clone(), expires, token.description.clone()]
    },
};

const VERSION_COLUMNS: TableColumns<fleet_model::Version> = TableColumns {
    names: &["VERSION", "DEFAULT", "CHANNELS"],
    row: |version| {
        vec![
            version.version.clone(),
            if version.default { "yes" } else { "" }.to_owned(),
            version.channels.join(","),
        ]
    },
};

const RECEIPT_COLUMNS: TableColumns<fleet_model::Receipt> = TableColumns {
    names: &["CLUSTER", "NAME", "DELETED", "RESOURCES"],
    row: |receipt| {
        let kept = receipt.resources.iter().filter(|resource| resource.kept);
        let kept: Vec<&str> = kept.map(|resource| resource.id.as_str()).collect();
        let mut resources = receipt.resources.len().to_string();
        if !kept.is_empty() {
            resources += &format!(" (kept: {})", kept.join(" "));
        }
        if let Some(time) = receipt.resources.iter().find_map(|resource| resource.versions_expire_at) {
            resources += &format!(" (old versions of the backup expire at {time})");
        }
        vec![
            receipt.cluster.to_string(),
            receipt.name.to_string(),
            receipt.deleted_at.to_string(),
            match receipt.unconfirmed.len() {
                0 => resources,
                unconfirmed => format!("{resources}, and {unconfirmed} unconfirmed"),
            },
        ]
    },
};

/// Prints the reason why a cluster is unavailable or quarantined to standard error, because it does not fit into the table.
fn warn_if_unavailable(cluster: &fleet_model::Cluster) {
    if let Some(reason) = &cluster.unavailable {
        print_stderr(&format!("{} is unavailable: {}", cluster.name, sanitize(reason)));
    }
    if let Some(quarantine) = &cluster.quarantine {
        print_stderr(&format!("{} is quarantined, because {}", cluster.name, sanitize(&quarantine.reason())));
    }
}

pub async fn cluster(connection: &ConnectionArgs, command: ClusterCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        ClusterCommand::Create {
            addons,
            name,
            replicas,
            kubernetes_version,
            provider,
            labels,
            dual_stack,
            custom_pod_network,
            custom_service_proxy,
            custom_dns,
            token_algorithm,
            pod_cidr,
            service_cidr,
            dns_domain,
            deletion_protection,
            isolation,
            settings,
            org_args,
            wait,
            output_args,
        } => {
            let org = fleet.org(&org_args).await?;
            let labels = labels.into_iter().collect();
            let settings =
                fleet_model::merge_patch::patched(&Default::default(), &super::settings::to_patch(settings)?)
                    .map_err(|problem| CliError::Usage(format!("invalid settings: {problem}")))?;

            let spec = ClusterSpec {
                dual_stack,
                custom_pod_network,
                custom_service_proxy,
                custom_dns,
                token_algorithm,
                pod_cidr,
                service_cidr,
                dns_domain,
                settings,
            };
            let request = CreateCluster {
                name,
                kubernetes_version,
                replicas,
                provider,
                labels,
                deletion_protection,
                isolation,
                spec,
            };

            super::addons::check_names(client, &addons).await?;
            let mut created = client.create_cluster(&org, &request).await?;
            if let Some(id) = created.operation.filter(|_| wait.wait) {
                wait::with_progress(client, &org, id, wait.timeout).await?;
                created = client.cluster(&org, created.id).await?;
            }

            super::addons::install_all(client, &created, &addons, &wait).await?;
            print_one(output_args.output, &created, &CLUSTER_COLUMNS)
        }
        ClusterCommand::List { deleted, selector, org_args, output_args } => {
            let org = fleet.org(&org_args).await?;
            let list = if deleted { "deleted-clusters" } else { "clusters" };
            let path = format!("/api/v1/organizations/{org}/{list}{}", selector_query(selector));
            let clusters: Vec<fleet_model::Cluster> = client.all_pages(&path).await?;
            if deleted {
                return print_list(output_args.output, &clusters, &deletion::DELETED_COLUMNS);
            }
            let columns = if has_multiple_providers(client, &clusters).await {
                &CLUSTER_COLUMNS_WITH_PROVIDER
            } else {
                &CLUSTER_COLUMNS
            };
            clusters.iter().for_each(warn_if_unavailable);
            print_list(output_args.output, &clusters, columns)
        }
        ClusterCommand::Get { cluster, org_args, output_args } => {
            let cluster = client.cluster(&fleet.org(&org_args).await?, &cluster).await?;
            warn_if_unavailable(&cluster);
            super::cluster_status::print(client, cluster, output_args.output).await
        }
        ClusterCommand::Update {
            cluster,
            name,
            labels,
            deletion_protection,
            isolation,
            custom_pod_network,
            custom_service_proxy,
            custom_dns,
            org_args,
            output_args,
        } => {
            let change = UpdateCluster {
                name,
                labels: labels_patch(labels),
                deletion_protection,
                isolation,
                custom_pod_network,
                custom_service_proxy,
                custom_dns,
            };
            if change == UpdateCluster::default() {
                return Err(nothing_to_change());
            }
            print_one(
                output_args.output,
                &client.update_cluster(&fleet.org(&org_args).await?, &cluster, &change).await?,
                &CLUSTER_COLUMNS,
            )
        }
        ClusterCommand::Addon(command) => super::addons::run(&fleet, command).await,
        ClusterCommand::Import(args) => super::transfer::import(&fleet, args).await,
        ClusterCommand::Export(args) => super::transfer::export(&fleet, args).await,
        ClusterCommand::Settings(args) => super::settings::run(&fleet, args).await,
        ClusterCommand::Rotation(command) => super::key_rotation::run(&fleet, command).await,
        ClusterCommand::Upgrade(command) => super::cluster_upgrade::run(&fleet, command).await,
        ClusterCommand::Audit(command) => super::audit::cluster(&fleet, command).await,
        ClusterCommand::Hibernate { cluster, reason, org_args, output_args } => {
            let request = Hibernation { reason: reason.unwrap_or_default() };
            print_one(
                output_args.output,
                &client.hibernate_cluster(&fleet.org(&org_args).await?, &cluster, &request).await?,
                &CLUSTER_COLUMNS,
            )
        }
        ClusterCommand::Wake { cluster, org_args, output_args } => print_one(
            output_args.output,
            &client.wake_cluster(&fleet.org(&org_args).await?, &cluster).await?,
            &CLUSTER_COLUMNS,
        ),
        ClusterCommand::Resize { cluster, replicas, org_args, wait } => {
            let operation = client.resize_cluster(&fleet.org(&org_args).await?, &cluster, replicas).await?;
            report_replica_change(client, &operation, &wait, "resized").await
        }
        ClusterCommand::Placement { cluster, org_args, output_args } => {
            let placement = client.cluster_placement(&fleet.org(&org_args).await?, &cluster).await?;
            super::upgrade::print_placement(output_args.output, &placement)
        }
        ClusterCommand::Release { cluster, org_args, output_args } => print_one(
            output_args.output,
            &client.release_cluster(&fleet.org(&org_args).await?, &cluster).await?,
            &CLUSTER_COLUMNS,
        ),
        ClusterCommand::Move { cluster, from, to, org_args, wait } => {
            let operation = client
                .move_replica(&fleet.org(&org_args).await?, &cluster, &MoveReplica { from, to })
                .await?;
            report_replica_change(client, &operation, &wait, "moved").await
        }
        ClusterCommand::Delete { cluster, purge, yes, org_args, wait } => {
            deletion::delete(&fleet, &fleet.org(&org_args).await?, &cluster, purge, yes, &wait).await
        }
        ClusterCommand::Recover { cluster, name, org_args, output_args } => {
            let recovered = deletion::recover(client, &fleet.org(&org_args).await?, &cluster, name).await?;
            print_one(output_args.output, &recovered, &CLUSTER_COLUMNS)
        }
        ClusterCommand::Kubeconfig(args) => super::kubeconfig::run(&fleet, connection, args).await,
        ClusterCommand::Access(command) => super::access::entries(&fleet, command).await,
        ClusterCommand::Token { cluster, org_args } => {
            super::kubeconfig::print_token(&fleet, &org_args, &cluster).await
        }
        ClusterCommand::JoinCommand { cluster, kubeadm, foreground, expires_in, org_args } => {
            let seconds = expires_in.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX));
            let request = CreateJoinToken { expires_in_seconds: seconds, description: None };
            let token = client.create_join_token(&fleet.org(&org_args).await?, &cluster, &request).await?;
            let command = token.install_command.as_ref().filter(|_| !foreground).unwrap_or(&token.command);
            Ok(print_line(&if kubeadm { kubeadm_commands(&token) } else { command.clone() })?)
        }
        ClusterCommand::JoinTokens { cluster, org_args, output_args } => print_list(
            output_args.output,
            &client.join_tokens(&fleet.org(&org_args).await?, &cluster).await?,
            &JOIN_TOKEN_COLUMNS,
        ),
        ClusterCommand::DeleteJoinToken { cluster, id, org_args } => {
            client.delete_join_token(&fleet.org(&org_args).await?, &cluster, &id).await?;
            Ok(print_line(&format!("join token {id} deleted"))?)
        }
        ClusterCommand::RepairAccess { cluster, org_args } => {
            let restored = client.repair_access(&fleet.org(&org_args).await?, &cluster).await?.restored;
            if restored.is_empty() {
                print_line("nothing to restore")?;
            }
            for object in restored {
                print_line(&format!("{} restored", sanitize(&object)))?;
            }
            Ok(())
        }
        ClusterCommand::Storage(command) => super::store::run_storage_command(&fleet, command).await,
        ClusterCommand::AgentUpdate(args) => super::cloud::agent_update(&fleet, args).await,
        ClusterCommand::Backup(command) => super::backup::run_backup_command(&fleet, command).await,
        ClusterCommand::History(command) => super::history::run(&fleet, command).await,
        ClusterCommand::Versions { output_args } => {
            print_list(output_args.output, &client.versions().await?, &VERSION_COLUMNS)
        }
        ClusterCommand::Receipts { id: None, org_args, output_args } => print_list(
            output_args.output,
            &client.receipts(&fleet.org(&org_args).await?).await?,
            &RECEIPT_COLUMNS,
        ),
        ClusterCommand::Receipts { id: Some(id), org_args, output_args } => print_one(
            output_args.output,
            &client.receipt(&fleet.org(&org_args).await?, id).await?,
            &RECEIPT_COLUMNS,
        ),
    }
}

/// Returns the commands for joining with kubeadm. It has no `tls-server-name`, so the cluster's server name
/// must resolve to the gateway. That takes a line in `/etc/hosts` if the fleet has no DNS domain.
fn kubeadm_commands(created: &fleet_model::JoinToken) -> String {
    let fleet_model::JoinToken { server, tls_server_name: name, token, ca_cert_hash, .. } = created;
    let gateway = server.trim_start_matches("https://");
    let (address, port) = gateway.rsplit_once(':').unwrap_or((gateway, "443"));
    let address = address.trim_matches(['[', ']']);
    let hosts =
        if address == name { String::new() } else { format!("echo '{address} {name}' >> /etc/hosts\n") };
    format!(
        "{hosts}kubeadm join {name}:{port} --token {token} --discovery-token-ca-cert-hash {ca_cert_hash}\n\
         roadstead node companion"
    )
}

/// Returns true if the clusters, or else the available machine types, involve more than one cloud provider.
async fn has_multiple_providers(client: &ManagerClient, clusters: &[fleet_model::Cluster]) -> bool {
    let has_different_names = |names: Vec<&str>| names.iter().any(|name| *name != names[0]);
    let used_providers =
        clusters.iter().map(|item| item.provider.as_str()).filter(|name| !name.is_empty()).collect();
    if has_different_names(used_providers) {
        return true;
    }
    // Ignore errors: this only decides about an optional column.
    let types = client.machine_types().await.unwrap_or_default();
    has_different_names(types.iter().map(|item| item.provider.as_str()).collect())
}

pub async fn operation(connection: &ConnectionArgs, command: OperationCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;
    match command {
        OperationCommand::List { state, org_args, output_args } => print_list(
            output_args.output,
            &client.operations(&fleet.org(&org_args).await?, state).await?,
            &OPERATION_COLUMNS,
        ),
        OperationCommand::Get { id, org_args, output_args } => print_one(
            output_args.output,
            &client.operation(&fleet.org(&org_args).await?, id).await?,
            &OPERATION_COLUMNS,
        ),
        OperationCommand::Wait { id, timeout, org_args } => {
            wait::with_progress(client, &fleet.org(&org_args).await?, id, timeout).await.map(drop)
        }
        OperationCommand::Cancel { id, org_args, output_args } => print_one(
            output_args.output,
            &client.cancel_operation(&fleet.org(&org_args).await?, id).await?,
            &OPERATION_COLUMNS,
        ),
    }
}

/// Waits for a replica change unless `--wait=false` is given, and prints the result.
async fn report_replica_change(
    client: &ManagerClient,
    operation: &fleet_model::Operation,
    wait: &WaitArgs,
    action: &str,
) -> Result<()> {
    if !wait.wait {
        return Ok(print_line(&format!(
            "cluster {} is being {action} by operation {}",
            operation.target, operation.id
        ))?);
    }
    wait::with_progress(client, &operation.organization, operation.id, wait.timeout).await?;
    Ok(print_line(&format!("cluster {} {action}", operation.target))?)
}

/// Waits for a deletion unless `--wait=false` is given, and prints the result.
pub(super) async fn report_deletion(
    fleet: &super::FleetSession,
    org: &Slug,
    operation: fleet_model::Operation,
    wait: &WaitArgs,
    kind: &str,
) -> Result<()> {
    let target = operation.target.clone();
    if wait.wait {
        wait::with_progress(&fleet.client, org, operation.id, wait.timeout).await?;
        print_line(&format!("{kind} {target} deleted"))?;
    } else {
        print_line(&format!("{kind} {target} is being deleted by operation {}", operation.id))?;
    }
    Ok(())
}

/// Returns the query string for a `--selector`.
pub(super) fn selector_query(selector: Option<String>) -> String {
    selector
        .map(|text| format!("?label_selector={}", fleet_client::encode_segment(&text)))
        .unwrap_or_default()
}

pub(super) fn labels_patch(change: LabelChange) -> LabelsPatch {
    let removed = change.remove.into_iter().map(|key| (key, None));
    let set = change.set.into_iter().map(|(key, value)| (key, Some(value)));
    let merge: BTreeMap<String, Option<String>> = removed.chain(set).collect();
    if merge.is_empty() { LabelsPatch::Keep } else { LabelsPatch::Merge(merge) }
}

pub(super) fn nothing_to_change() -> anyhow::Error {
    CliError::Usage("nothing to change; pass --name, --label or --remove-label".to_owned()).into()
}
