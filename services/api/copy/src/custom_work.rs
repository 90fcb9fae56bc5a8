//! The well-known custom resources that do one-off work or schedule it, and that one field suspends.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

use crate::switch::SuspendSwitch;

const SUSPEND: SuspendSwitch = SuspendSwitch::boolean("spec", "suspend");
const RUN_POLICY: SuspendSwitch = SuspendSwitch::boolean("spec.runPolicy", "suspend");
const PIPELINE_RUN_STATUS: SuspendSwitch = SuspendSwitch::run_status("PipelineRunPending", "Cancelled");
const TASK_RUN_STATUS: SuspendSwitch = SuspendSwitch::run_status("TaskRunPending", "TaskRunCancelled");

const RAY_STATE: &str = "status.jobDeploymentStatus";
/// The fields of a RayJob's status that record a [refusal](has_refused_suspension).
pub(crate) const REFUSAL_FIELDS: [&str; 3] = ["jobDeploymentStatus", "message", "reason"];

/// A custom resource that a copy treats like a Job or a CronJob.
#[derive(Debug, Clone, Copy)]
pub struct CustomWork {
    /// Resuming lists this version, so objects of other versions are not suspended.
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    /// True if it is like a CronJob.
    pub is_schedule: bool,
    pub(crate) switch: SuspendSwitch,
}

/// The resources of Argo Workflows, JobSet, Kubeflow, KubeRay, Tekton, KEDA, CloudNativePG, the Spark operator and
/// Velero.
pub const CUSTOM_WORK: &[CustomWork] = &[
    job("argoproj.io/v1alpha1", "Workflow", "workflows", SUSPEND),
    job("jobset.x-k8s.io/v1alpha2", "JobSet", "jobsets", SUSPEND),
    job("kubeflow.org/v1", "JAXJob", "jaxjobs", RUN_POLICY),
    job("kubeflow.org/v1", "PaddleJob", "paddlejobs", RUN_POLICY),
    job("kubeflow.org/v1", "PyTorchJob", "pytorchjobs", RUN_POLICY),
    job("kubeflow.org/v1", "TFJob", "tfjobs", RUN_POLICY),
    job("kubeflow.org/v1", "XGBoostJob", "xgboostjobs", RUN_POLICY),
    job("kubeflow.org/v2beta1", "MPIJob", "mpijobs", RUN_POLICY),
    job("ray.io/v1", "RayJob", "rayjobs", SUSPEND),
    job("tekton.dev/v1", "PipelineRun", "pipelineruns", PIPELINE_RUN_STATUS),
    job("tekton.dev/v1", "TaskRun", "taskruns", TASK_RUN_STATUS),
    job("trainer.kubeflow.org/v1alpha1", "TrainJob", "trainjobs", SUSPEND),
    schedule("argoproj.io/v1alpha1", "CronWorkflow", "cronworkflows", SUSPEND),
    schedule(
        "keda.sh/v1alpha1",
        "ScaledJob",
        "scaledjobs",
        SuspendSwitch::annotation("autoscaling.keda.sh/paused"),
    ),
    schedule("postgresql.cnpg.io/v1", "ScheduledBackup", "scheduledbackups", SUSPEND),
    schedule(
        "sparkoperator.k8s.io/v1beta2",
        "ScheduledSparkApplication",
        "scheduledsparkapplications",
        SUSPEND,
    ),
    schedule("velero.io/v1", "Schedule", "schedules", SuspendSwitch::boolean("spec", "paused")),
];

const fn job(
    api_version: &'static str,
    kind: &'static str,
    plural: &'static str,
    switch: SuspendSwitch,
) -> CustomWork {
    CustomWork { api_version, kind, plural, is_schedule: false, switch }
}

const fn schedule(
    api_version: &'static str,
    kind: &'static str,
    plural: &'static str,
    switch: SuspendSwitch,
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

    pub(crate) fn has_finished(self, object: &Document) -> bool {
        let has_condition = |test: fn(&Value) -> bool| object.get_array("status.conditions").iter().any(test);

        match self.group() {
            _ if self.is_schedule => false,
            "argoproj.io" => matches!(object.get_str("status.phase"), Some("Succeeded" | "Failed" | "Error")),
            "ray.io" => matches!(object.get_str(RAY_STATE), Some("Complete" | "Failed")),
            // The status `False` means that the run has failed.
            "tekton.dev" => has_condition(|condition| {
                condition["type"] == "Succeeded" && matches!(text(&condition["status"]), "True" | "False")
            }),
            _ => has_condition(|condition| {
                condition["status"] == "True"
                    && matches!(text(&condition["type"]), "Complete" | "Completed" | "Succeeded" | "Failed")
            }),
        }
    }
}

/// Returns true for a RayJob that KubeRay has found invalid because it was suspended.
///
/// KubeRay suspends only a job that shuts down its own Ray cluster. It runs no other suspended job either, but gives it
/// a final status, which must be removed before the job can run.
pub(crate) fn has_refused_suspension(work: &Document) -> bool {
    work.kind() == "RayJob"
        && work.get_str(RAY_STATE) == Some("ValidationFailed")
        && work.get_str("status.message").is_some_and(|message| message.contains("suspend"))
}

/// Returns the field that suspends a workload.
pub fn suspend_switch(workload: &Document) -> SuspendSwitch {
    CustomWork::of(workload).map_or(SUSPEND, |work| work.switch)
}
