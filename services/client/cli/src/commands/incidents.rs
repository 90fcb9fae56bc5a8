//! The tables of `roadstead cluster incidents` and `roadstead fleet incidents`.

use fleet_model::incident::Incident;

use crate::output::{TableColumns, format_duration};

pub(super) const TENANT_COLUMNS: TableColumns<Incident> = TableColumns {
    names: &["STARTED", "DURATION", "CAUSE"],
    optional: &[],
    row: |incident| vec![format!("{:.0}", incident.started_at), duration(incident), incident.message.clone()],
};

pub(super) const OPERATOR_COLUMNS: TableColumns<Incident> = TableColumns {
    names: &["STARTED", "DURATION", "CAUSE", "CELLS", "CLUSTERS", "EXAMPLES"],
    optional: &["EXAMPLES"],
    row: |incident| {
        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        vec![
            format!("{:.0}", incident.started_at),
            duration(incident),
            incident.cause.as_str().to_owned(),
            list(&incident.cells),
            incident.cluster_count.to_string(),
            list(&incident.clusters),
        ]
    },
};

fn duration(incident: &Incident) -> String {
    match incident.ended_at {
        Some(end) => format_duration(end.duration_since(incident.started_at).as_secs().unsigned_abs()),
        None => "ongoing".to_owned(),
    }
}
