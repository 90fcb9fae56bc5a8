//! Command-line definitions for the history of a cluster's objects.

use clap::{Args, Subcommand};
use fleet_model::backup::RestoreTarget;

use super::audit::{AuditRangeArgs, parse_time};
use super::{ClusterArgs, Destroys, OutputArgs, PreviewArgs, Reads, examples};

#[derive(Debug, Subcommand)]
pub enum HistoryCommand {
    /// List who changed which object and when, newest first
    #[command(after_help = examples(&[
        "roadstead history list --since 2h",
        "roadstead history list deployment/web --cluster prod -n shop",
        "roadstead history list configmaps --type deleted",
    ]))]
    List(HistoryArgs),
    /// Show how an object differs between two moments
    #[command(after_help = examples(&[
        "roadstead history diff deployment/web -n shop --from 1h",
        "roadstead history diff configmap/settings --from 4710 --to 4711",
    ]))]
    Diff(DiffArgs),
    /// Restore a deleted namespace or object, with the objects that it contained or owned
    #[command(after_help = examples(&[
        "roadstead history undelete namespace shop --cluster prod --dry-run",
        "roadstead history undelete namespace shop --cluster prod --replace-lost-volumes",
        "roadstead history undelete deployment web --cluster prod -n shop",
    ]))]
    Undelete {
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        /// Resource type, as in kubectl. Use PLURAL.GROUP for a custom resource
        resource: String,
        /// Name of the deleted object
        name: String,
        /// Namespace of the deleted object
        #[arg(short, long)]
        namespace: Option<String>,
        #[command(flatten)]
        preview_args: PreviewArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Reads>,
    /// Resource type as in kubectl, or one object. Use PLURAL.GROUP for a custom resource
    #[arg(value_name = "RESOURCE[/NAME]")]
    pub object: Option<String>,
    /// Show only this namespace
    #[arg(long, short = 'n')]
    pub namespace: Option<String>,
    /// Show only this type of change
    #[arg(long = "type", value_name = "TYPE", value_parser = ["created", "updated", "deleted"])]
    pub change_type: Option<String>,
    /// Also show status updates, and objects that have a controller
    #[arg(long)]
    pub system: bool,
    #[command(flatten)]
    pub range: AuditRangeArgs,
}

#[derive(Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Reads>,
    /// Resource type as in kubectl, and the object's name
    #[arg(value_name = "RESOURCE/NAME", value_parser = parse_object)]
    pub object: (String, String),
    /// Namespace of the object
    #[arg(long, short = 'n', default_value = "default")]
    pub namespace: String,
    /// Earlier point to compare: a revision, an age such as 2h, or a time in RFC 3339
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    pub from: RestoreTarget,
    /// Later point to compare: a revision, an age such as 1h, or a time in RFC 3339
    #[arg(long, value_name = "POINT", value_parser = parse_point, default_value = "latest")]
    pub to: RestoreTarget,
    /// Print the values of a Secret
    #[arg(long)]
    pub show_secrets: bool,
}

fn parse_object(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('/').filter(|(resource, name)| !resource.is_empty() && !name.is_empty());
    let (resource, name) = parts.ok_or("expected a type and a name, such as deployment/web")?;
    Ok((resource.to_owned(), name.to_owned()))
}

fn parse_point(text: &str) -> Result<RestoreTarget, String> {
    let point = text.parse().ok().or_else(|| parse_time(text).ok().map(RestoreTarget::Time));
    point.ok_or_else(|| {
        "expected a revision, an age such as 2h, or a time such as 2030-01-31T12:00:00Z".to_owned()
    })
}
