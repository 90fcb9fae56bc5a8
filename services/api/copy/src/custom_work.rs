//! The well-known custom resources that do one-off work or schedule it, and that one boolean field suspends.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

const SUSPEND: &str = "spec.suspend";
const RUN_POLICY: &str = "spec.runPolicy.suspend";

/// A custom resource that a copy treats like a Job or a CronJob.
#[derive(Debug, Clone, Copy)]
pub struct CustomWork {
    /// Resuming lists this version, so objects of other versions are not suspended.
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    /// True if it is like a CronJob.
    pub is_schedule: bool,
    /// The path of the field that suspends it.
    pub(crate) switch: &'static str,
}

/// The resources of Argo Workflows, JobSet, Kubeflow, CloudNativePG, the Spark operator and Velero.
pub const CUSTOM_WORK: &[CustomWork] = &[
    job("argoproj.io/v1alpha1", "Workflow", "workflows", SUSPEND),
    job("jobset.x-k8s.io/v1alpha2", "JobSet", "jobsets", SUSPEND),
    job("kubeflow.org/v1", "JAXJob", "jaxjobs", RUN_POLICY),
    job("kubeflow.org/v1", "PaddleJob", "paddlejobs", RUN_POLICY),
    job("kubeflow.org/v1", "PyTorchJob", "pytorchjobs", RUN_POLICY),
    job("kubeflow.org/v1", "TFJob", "tfjobs", RUN_POLICY),
    job("kubeflow.org/v1", "XGBoostJob", "xgboostjobs", RUN_POLICY),
    job("kubeflow.org/v2beta1", "MPIJob", "mpijobs", RUN_POLICY),
    job("trainer.kubeflow.org/v1alpha1", "TrainJob", "trainjobs", SUSPEND),
    schedule("argoproj.io/v1alpha1", "CronWorkflow", "cronworkflows", SUSPEND),
    schedule("postgresql.cnpg.io/v1", "ScheduledBackup", "scheduledbackups", SUSPEND),
    schedule(
        "sparkoperator.k8s.io/v1beta2",
        "ScheduledSparkApplication",
        "scheduledsparkapplications",
        SUSPEND,
    ),
    schedule("velero.io/v1", "Schedule", "schedules", "spec.paused"),
];

const fn job(
    api_version: &'static str,
    kind: &'static str,
    plural: &'static str,
    switch: &'static str,
) -> CustomWork {
    CustomWork { api_version, kind, plural, is_schedule: false, switch }
}

const fn schedule(
    api_version: &'static str,
    kind: &'static str,
    plural: &'static str,
    switch: &'static str,
) -> CustomWork {
    CustomWork { api_version, kind, plural, is_schedule: true, switch }
}

impl CustomWork {
    /// Returns the resource of `object`, if it is one of [`CUSTOM_WORK`].
    pub fn of(object: &Document) -> Option<CustomWork> {
        let kind = object.kind();
        CUSTOM_WORK.iter().copied().find(|work| work.kind == kind && work.api_version == object.api_version())
    }

    pub fn group(self) -> &'static str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    /// Argo reports the outcome in a phase, and the others in a condition.
    pub(crate) fn has_finished(self, object: &Document) -> bool {
        let is_final = |condition: &Value| {
            condition["status"] == "True"
                && matches!(text(&condition["type"]), "Complete" | "Completed" | "Succeeded" | "Failed")
        };

        !self.is_schedule
            && (matches!(object.get_str("status.phase"), Some("Succeeded" | "Failed" | "Error"))
                || object.get_array("status.conditions").iter().any(is_final))
    }
}

/// Returns the path of the field that suspends a workload.
pub fn suspend_switch(workload: &Document) -> &'static str {
    CustomWork::of(workload).map_or(SUSPEND, |work| work.switch)
}
