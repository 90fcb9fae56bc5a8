//! Table printers for jobs, autoscalers, scheduling and dynamic resource allocation.

use api_machinery::json::{str_at, value_at};
use serde_json::Value;

use super::row::{
    NONE, RowSource, UNKNOWN, UNSET, format_optional_bool, format_scalar, parse_time, selector_or_none,
};
use super::{
    AGE, CONTAINERS, IMAGES, NAME, NAME_AND_AGE, SELECTOR, TablePrinter, boolean, human_duration, number,
    text,
};

pub(super) fn printer(plural: &str) -> Option<&'static TablePrinter> {
    Some(match plural {
        "jobs" => &JOBS,
        "cronjobs" => &CRON_JOBS,
        "horizontalpodautoscalers" => &AUTOSCALERS,
        "priorityclasses" => &PRIORITY_CLASSES,
        "deviceclasses" | "resourceclaimtemplates" => &NAME_AND_AGE,
        "resourceclaims" => &CLAIMS,
        "resourceslices" => &SLICES,
        "devicetaintrules" => &TAINT_RULES,
        _ => return None,
    })
}

const JOBS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Status", "Status of the job."),
        text("Completions", "Number of succeeded pods out of the required number."),
        text("Duration", "Time that the job took, or has been running so far."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: job_cells,
};

fn job_cells(row: &RowSource<'_>) -> Vec<Value> {
    let succeeded = row.int("status.succeeded");
    let completions = match (row.at("spec.completions").as_i64(), row.int("spec.parallelism")) {
        (Some(desired), _) => format!("{succeeded}/{desired}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    };

    let started = parse_time(row.str("status.startTime"));
    let ended = parse_time(row.str("status.completionTime")).unwrap_or_else(|| row.now());
    let duration = started.map(|started| human_duration(ended.duration_since(started))).unwrap_or_default();

    let has_condition = |typ: &str| row.condition(typ).is_some_and(|condition| condition["status"] == "True");
    let status = match () {
        _ if has_condition("Complete") => "Complete",
        _ if has_condition("Failed") => "Failed",
        _ if row.is_deleting() => "Terminating",
        _ if has_condition("Suspended") => "Suspended",
        _ if has_condition("FailureTarget") => "FailureTarget",
        _ if has_condition("SuccessCriteriaMet") => "SuccessCriteriaMet",
        _ => "Running",
    };

    let (names, images) = row.containers("spec.template.spec.containers");
    vec![
        row.name(),
        status.into(),
        completions.into(),
        duration.into(),
        row.age(),
        names,
        images,
        selector_or_none(row.at("spec.selector")).into(),
    ]
}

const CRON_JOBS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Schedule", "The schedule in cron format."),
        text("Timezone", "The time zone of the schedule."),
        boolean("Suspend", "Whether new runs are suspended."),
        number("Active", "Number of running jobs."),
        text("Last Schedule", "Time since the last job was scheduled."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |row| {
        let last_schedule = row.at("status.lastScheduleTime");
        let last_schedule = if last_schedule.is_null() { NONE.to_owned() } else { row.since(last_schedule) };
        let (names, images) = row.containers("spec.jobTemplate.spec.template.spec.containers");
        vec![
            row.name(),
            row.str("spec.schedule").into(),
            row.at("spec.timeZone").as_str().unwrap_or(NONE).into(),
            format_optional_bool(row.at("spec.suspend")).into(),
            row.list("status.active").len().into(),
            last_schedule.into(),
            row.age(),
            names,
            images,
            selector_or_none(row.at("spec.jobTemplate.spec.selector")).into(),
        ]
    },
};

const AUTOSCALERS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Reference", "The object that is scaled."),
        text("Targets", "Current and target values of the metrics."),
        text("MinPods", "Minimum number of replicas."),
        text("MaxPods", "Maximum number of replicas."),
        text("Replicas", "Current number of replicas."),
        AGE,
    ],
    cells: |row| {
        let target_field = |key: &str| str_at(row.at("spec.scaleTargetRef"), key).to_owned();
        let min = row.at("spec.minReplicas").as_i64().map_or_else(|| UNSET.to_owned(), |min| min.to_string());
        vec![
            row.name(),
            format!("{}/{}", target_field("kind"), target_field("name")).into(),
            format_metrics(row).into(),
            min.into(),
            row.int("spec.maxReplicas").into(),
            row.int("status.currentReplicas").into(),
            row.age(),
        ]
    },
};

/// Formats the first two metrics as `current/target`.
fn format_metrics(row: &RowSource<'_>) -> String {
    let specs = row.list("spec.metrics");
    let statuses = row.list("status.currentMetrics");
    if specs.is_empty() {
        return NONE.to_owned();
    }
    let formatted: Vec<String> =
        specs.iter().enumerate().map(|(index, spec)| format_metric(spec, statuses.get(index))).collect();
    match formatted.len() {
        count if count > 2 => format!("{} + {} more...", formatted[..2].join(", "), count - 2),
        _ => formatted.join(", "),
    }
}

fn format_metric(spec: &Value, status: Option<&Value>) -> String {
    let member = match str_at(spec, "type") {
        "External" => "external",
        "Pods" => "pods",
        "Object" => "object",
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        _ => return "<unknown type>".to_owned(),
    };

    let target = &spec[member]["target"];
    let current =
        status.map(|status| value_at(status, member)).filter(|metric_status| metric_status.is_object());
    let measured =
        |key: &str, is_required: bool| match current.map(|metric_status| &metric_status["current"][key]) {
            None => UNKNOWN.to_owned(),
            Some(Value::Null) if is_required => UNKNOWN.to_owned(),
            Some(value) => format_scalar(value),
        };
    let averaged = !target["averageValue"].is_null();
    let desired = |key: &str| format_scalar(&target[key]);

    match member {
        "pods" => format!("{}/{}", measured("averageValue", false), desired("averageValue")),
        "external" | "object" if averaged => {
            format!("{}/{} (avg)", measured("averageValue", true), desired("averageValue"))
        }
        "external" | "object" => format!("{}/{}", measured("value", false), desired("value")),
        _ => {
            let name = str_at(&spec[member], "name");
            if averaged {
                return format!("{name}: {}/{}", measured("averageValue", false), desired("averageValue"));
            }

            let percent = |value: &Value, fallback: &str| {
                value.as_i64().map_or_else(|| fallback.to_owned(), |percent| format!("{percent}%"))
            };
            let used =
                current.map_or(&Value::Null, |metric_status| &metric_status["current"]["averageUtilization"]);
            let desired = percent(&target["averageUtilization"], "<auto>");
            format!("{name}: {}/{desired}", percent(used, UNKNOWN))
        }
    }
}

const PRIORITY_CLASSES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        number("Value", "The priority of pods in this class."),
        boolean("Global-Default", "Whether this class applies to pods that specify none."),
        AGE,
        text("PreemptionPolicy", "Whether pods in this class preempt lower-priority pods."),
    ],
    cells: |row| {
        vec![
            row.name(),
            row.int("value").into(),
            row.flag("globalDefault").into(),
            row.age(),
            row.str("preemptionPolicy").into(),
        ]
    },
};

const CLAIMS: TablePrinter = TablePrinter {
    columns: &[NAME, text("State", "Whether devices are allocated and reserved."), AGE],
    cells: |row| {
        let mut states = Vec::new();
        if row.is_deleting() {
            states.push("deleted");
        }
        if row.at("status.allocation").is_object() {
            states.push("allocated");
            if !row.list("status.reservedFor").is_empty() {
                states.push("reserved");
            }
        } else if !row.is_deleting() {
            states.push("pending");
        }
        vec![row.name(), states.join(",").into(), row.age()]
    },
};

const SLICES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Node", "The node that provides the devices."),
        text("Driver", "The driver that manages the devices."),
        text("Pool", "The pool that the devices belong to."),
        AGE,
    ],
    cells: |row| {
        vec![
            row.name(),
            row.str("spec.nodeName").into(),
            row.str("spec.driver").into(),
            row.str("spec.pool.name").into(),
            row.age(),
        ]
    },
};

const TAINT_RULES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Key", "The taint's key."),
        text("Value", "The taint's value."),
        text("Effect", "The taint's effect on claims that do not tolerate it."),
        text("TimeAdded", "The time since the effect was set."),
        AGE,
    ],
    cells: |row| {
        vec![
            row.name(),
            row.str("spec.taint.key").into(),
            row.str("spec.taint.value").into(),
            row.str("spec.taint.effect").into(),
            row.since(row.at("spec.taint.timeAdded")).into(),
            row.age(),
        ]
    },
};
