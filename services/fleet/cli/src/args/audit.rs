//! Command-line definitions for audit logs and control plane logs.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use fleet_model::ClusterRef;
use jiff::Timestamp;

use super::{OrgArgs, OutputArgs, examples};

#[derive(Debug, Subcommand)]
pub enum ClusterAuditCommand {
    /// Search the last 30 days of a cluster's Kubernetes audit log, newest first
    #[command(after_help = examples(&[
        "roadstead cluster audit prod --verb delete --resource deployments --name web",
        "roadstead cluster audit prod --user ann@example.com --since 2h -o json",
    ]))]
    Audit(ClusterAuditArgs),
    /// Show or change the audit policy of a cluster
    #[command(after_help = examples(&[
        "roadstead cluster audit-policy prod",
        "roadstead cluster audit-policy prod --file policy.yaml",
    ]))]
    AuditPolicy {
        #[command(flatten)]
        target: AuditTargetArgs,
        /// File with a Policy of audit.k8s.io/v1
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Return to the default policy
        #[arg(long, conflicts_with = "file")]
        reset: bool,
    },
    /// Show or change the webhook or bucket that receives a cluster's audit log
    #[command(after_help = examples(&[
        "roadstead cluster audit-sink prod --url https://siem.example.com/events --secret-file token.txt",
        "roadstead cluster audit-sink prod --remove",
    ]))]
    AuditSink(AuditSinkArgs),
    /// Show the recent errors of a cluster's webhooks, scheduler and controllers, newest first
    #[command(after_help = examples(&["roadstead cluster logs prod --component webhook --since 10m"]))]
    Logs {
        #[command(flatten)]
        target: AuditTargetArgs,
        /// Show only this component
        #[arg(long, value_parser = ["webhook", "scheduler", "controller"])]
        component: Option<String>,
        /// Earliest time: an age such as 2h, or a time in RFC 3339
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        since: Option<Timestamp>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub struct AuditTargetArgs {
    /// Cluster name or ID
    pub cluster: ClusterRef,
    #[command(flatten)]
    pub org_args: OrgArgs,
}

#[derive(Debug, Args)]
pub struct AuditRangeArgs {
    /// Earliest time: an age such as 2h, or a time in RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<Timestamp>,
    /// Latest time: an age such as 1h, or a time in RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<Timestamp>,
    /// Maximum number of events
    #[arg(long, default_value_t = 100)]
    pub limit: usize,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct ClusterAuditArgs {
    #[command(flatten)]
    pub target: AuditTargetArgs,
    /// Name of the authenticated or impersonated user, or of the user who derived the credential
    #[arg(long)]
    pub user: Option<String>,
    /// Verb, such as delete
    #[arg(long)]
    pub verb: Option<String>,
    /// Plural name of the resource, such as deployments or pods/exec
    #[arg(long)]
    pub resource: Option<String>,
    /// Namespace of the object
    #[arg(long, short = 'n')]
    pub namespace: Option<String>,
    /// Name of the object
    #[arg(long)]
    pub name: Option<String>,
    #[command(flatten)]
    pub range: AuditRangeArgs,
}

#[derive(Debug, Args)]
pub struct AuditSinkArgs {
    #[command(flatten)]
    pub target: AuditTargetArgs,
    /// Protocol of the sink. The default is webhook
    #[arg(long, value_parser = ["webhook", "s3"])]
    pub kind: Option<String>,
    /// URL of the webhook, or of the bucket with an optional prefix
    #[arg(long)]
    pub url: Option<String>,
    /// File with the CAs of the sink's certificate. The default is the public CAs
    #[arg(long, value_name = "FILE")]
    pub sink_ca_file: Option<PathBuf>,
    /// Region of the bucket
    #[arg(long)]
    pub region: Option<String>,
    /// ID of the bucket's access key
    #[arg(long, value_name = "ID")]
    pub access_key_id: Option<String>,
    /// File with the bucket's secret access key, or with the webhook's bearer token
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Stop the delivery, and forget the sink
    #[arg(long, conflicts_with_all = ["kind", "url", "sink_ca_file", "region", "access_key_id", "secret_file"])]
    pub remove: bool,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct OrgAuditArgs {
    /// Name of the actor: an email address, token:ID or service-account:NAME
    #[arg(long)]
    pub actor: Option<String>,
    /// Action, such as clusters.delete
    #[arg(long)]
    pub action: Option<String>,
    /// Cluster ID, or the cluster's name at the time
    #[arg(long)]
    pub cluster: Option<String>,
    /// Show the events of the fleet and of all organizations (operator only)
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub org_args: OrgArgs,
    #[command(flatten)]
    pub range: AuditRangeArgs,
}

pub(super) fn parse_time(text: &str) -> Result<Timestamp, String> {
    let from_age = || Timestamp::now().checked_sub(super::verbs::parse_duration(text).ok()?).ok();
    let time = text.parse::<Timestamp>().ok().or_else(from_age);
    time.ok_or_else(|| "expected an age such as 2h, or a time such as 2030-01-31T12:00:00Z".to_owned())
}
