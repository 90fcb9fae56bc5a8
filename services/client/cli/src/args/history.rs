//! Command-line definitions for the history of a cluster's objects.

use clap::{Args, Subcommand};
use fleet_model::backup::{RequestedPoint, RestoreTarget};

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
    /// Reverse one change, and keep the later ones
    ///
    /// This deletes a created object, reverses the fields of an update, or brings back a deleted object.
    #[command(after_help = examples(&[
        "roadstead history undo deployment/web --cluster prod -n shop",
        "roadstead history undo 4711 --cluster prod --dry-run",
    ]))]
    Undo(UndoArgs),
    /// Restore a deleted namespace or object, with the objects that it contained or owned
    ///
    /// Without admin rights on the whole cluster, this creates the one object again under your name.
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
    /// Earlier point to compare: a revision, before:REVISION, an age such as 2h, or a time in RFC 3339
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    pub from: RequestedPoint,
    /// Later point to compare: a revision, an age such as 1h, or a time in RFC 3339
    #[arg(long, value_name = "POINT", value_parser = parse_point, default_value = "latest")]
    pub to: RequestedPoint,
    /// Print the values of a Secret
    #[arg(long)]
    pub show_secrets: bool,
}

#[derive(Debug, Args)]
pub struct UndoArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Destroys>,
    /// Revision of the change, or an object whose last change to reverse
    #[arg(value_name = "REVISION|RESOURCE/NAME", value_parser = parse_change)]
    pub change: ChangeSelector,
    /// Namespace of the object
    #[arg(long, short = 'n', default_value = "default")]
    pub namespace: String,
    #[command(flatten)]
    pub preview_args: PreviewArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Clone)]
pub enum ChangeSelector {
    Revision(u64),
    /// The last change of the object with this resource type and name.
    Last(String, String),
}

fn parse_change(text: &str) -> Result<ChangeSelector, String> {
    if let Ok(revision) = text.parse() {
        return Ok(ChangeSelector::Revision(revision));
    }
    let (resource, name) =
        parse_object(text).map_err(|_| "expected a revision, or a type and a name such as deployment/web")?;
    Ok(ChangeSelector::Last(resource, name))
}

fn parse_object(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('/').filter(|(resource, name)| !resource.is_empty() && !name.is_empty());
    let (resource, name) = parts.ok_or("expected a type and a name, such as deployment/web")?;
    Ok((resource.to_owned(), name.to_owned()))
}

/// An age becomes a time here, so that a preview and its change have the same point.
pub(super) fn parse_point(text: &str) -> Result<RequestedPoint, String> {
    let point =
        text.parse().ok().or_else(|| parse_time(text).ok().map(|time| RestoreTarget::Time(time).into()));
    point.ok_or_else(|| {
        "expected a revision, before:REVISION, an age such as 2h, or a time such as 2030-01-31T12:00:00Z"
            .to_owned()
    })
}
