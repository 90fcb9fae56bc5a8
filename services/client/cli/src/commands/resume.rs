//! `roadstead cluster resume`.
//!
//! Not here: finding and lifting the holds. The cell does that for a cluster of the fleet, and `client_transfer` for
//! any other.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use client_transfer::KubernetesClient;
use fleet_model::resume::{HeldObject, ResumeCluster, ResumeReport};

use super::confirm::{confirm, counted};
use super::transfer::{connect_to, read_yaml};
use super::{FleetSession, TargetCluster};
use crate::args::resume::ResumeArgs;
use crate::output::{print_result, print_stderr, sanitize};

/// Long enough for the pods that use a lost claim to terminate.
const TIMEOUT: Duration = Duration::from_secs(300);
/// An attempt retries its writes for some seconds, so this outlasts the restart of a webhook's server.
const MAX_FAILED_ATTEMPTS: u32 = 3;

enum Target<'a> {
    Fleet(&'a FleetSession, TargetCluster),
    Kubeconfig(KubernetesClient),
}

impl Target<'_> {
    async fn preview(&self, request: &ResumeCluster) -> Result<ResumeReport> {
        match self {
            Target::Fleet(fleet, target) => {
                Ok(fleet.client.preview_resume(&target.org, &target.cluster, request).await?)
            }
            Target::Kubeconfig(client) => client_transfer::preview_resume(client, request).await,
        }
    }

    async fn attempt(&self, request: &ResumeCluster) -> Result<ResumeReport> {
        match self {
            Target::Fleet(fleet, target) => {
                Ok(fleet.client.resume(&target.org, &target.cluster, request).await?)
            }
            Target::Kubeconfig(client) => client_transfer::resume_copy(client, request).await,
        }
    }

    /// Repeats the request until it is complete or keeps failing. The first report has all the objects that it resumes.
    async fn resume(&self, request: &ResumeCluster) -> Result<ResumeReport> {
        let start = Instant::now();
        let mut report = self.attempt(request).await?;
        let mut failed_attempts = 0;
        loop {
            failed_attempts = if report.failures.is_empty() { 0 } else { failed_attempts + 1 };
            if report.is_complete || failed_attempts == MAX_FAILED_ATTEMPTS || start.elapsed() > TIMEOUT {
                return Ok(report);
            }

            let next = self.attempt(request).await?;
            report = ResumeReport { resumed: report.resumed, resumed_count: report.resumed_count, ..next };
        }
    }
}

pub(super) async fn in_fleet(fleet: &FleetSession, args: &ResumeArgs) -> Result<()> {
    run(Target::Fleet(fleet, fleet.cluster(&args.target).await?), args).await
}

pub(super) async fn with_kubeconfig(path: &Path, args: &ResumeArgs) -> Result<()> {
    let client = connect_to(&read_yaml(path)?, args.to_context.as_deref(), path).await?;
    run(Target::Kubeconfig(client), args).await
}

async fn run(target: Target<'_>, args: &ResumeArgs) -> Result<()> {
    let output = args.output_args.output;
    let request = ResumeCluster {
        namespace: args.namespace.clone(),
        run_jobs: args.run_jobs.then_some(true),
        share_volumes: args.share_volumes,
        replace_lost_volumes: args.replace_lost_volumes,
    };

    let preview = target.preview(&request).await?;
    let mut lines = describe(&preview, &request);
    if args.confirm.dry_run || preview.is_complete {
        lines.extend(args.confirm.dry_run.then(|| "This was a dry run, so nothing was changed.".to_owned()));
        return print_result(output, &preview, &lines.join("\n"));
    }

    print_stderr(&lines.join("\n"));
    confirm(&args.confirm, "resume them")?;
    let report = target.resume(&request).await?;
    if report.is_complete {
        let summary = format!(
            "Lifted {}, and left {} in place.",
            counted(report.resumed_count, "hold"),
            report.held_count
        );
        return print_result(output, &report, &summary);
    }

    print_result(output, &report, &report.failures.join("\n"))?;
    let cause = match report.failures.is_empty() {
        true => "the cluster has yet to delete pods or claims",
        false => "the cluster has refused some writes",
    };
    bail!("not everything is resumed, because {cause}; repeat the command to continue")
}

fn describe(preview: &ResumeReport, request: &ResumeCluster) -> Vec<String> {
    let mut lines = vec![match preview.resumed_count {
        _ if preview.is_complete => "There is nothing to resume.".to_owned(),
        0 => "Only the cleanup after earlier holds remains.".to_owned(),
        _ => "These objects are resumed:".to_owned(),
    }];
    lines.extend(list(&preview.resumed, preview.resumed_count, |_| None));

    if preview.held_count > 0 {
        lines.push("These objects stay held back:".to_owned());
    }
    let flag_for = |object: &HeldObject| match object.reason.as_str() {
        "Suspended" => Some("--run-jobs"),
        "SharedVolume" if !request.share_volumes => Some("--share-volumes"),
        "LostVolume" if !request.replace_lost_volumes => Some("--replace-lost-volumes"),
        _ => None,
    };
    lines.extend(list(&preview.held, preview.held_count, flag_for));
    lines
}

fn list(
    objects: &[HeldObject],
    count: u64,
    flag_for: impl Fn(&HeldObject) -> Option<&'static str>,
) -> Vec<String> {
    let to_line = |object: &HeldObject| {
        let namespace =
            object.namespace.as_ref().map(|namespace| format!("{namespace}/")).unwrap_or_default();
        let hint = flag_for(object).map(|flag| format!(" The option is {flag}.")).unwrap_or_default();
        sanitize(&format!("  {} {namespace}{}: {}{hint}", object.resource, object.name, object.message))
    };
    let unlisted = count.saturating_sub(objects.len() as u64);
    objects.iter().map(to_line).chain((unlisted > 0).then(|| format!("  and {unlisted} more"))).collect()
}
