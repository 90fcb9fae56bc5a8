//! `meta.k8s.io/v1` tables, which `kubectl get` displays.
//!
//! Each built-in resource has a [`TablePrinter`]: its columns, and a function that turns an object into the
//! cells of a row. [`columns`] and [`cells`] use that printer. [`write()`] produces a whole table for a list,
//! a single object or a watch event. As in upstream, the wide columns are always computed, and the client
//! hides them by priority.
//!
//! A long list is streamed with [`write_head`] and [`write_row_start`], and its rows can be cached as templates
//! ([`row_template`]).
//!
//! Custom resources define their own columns. See [`CustomColumns`] and [`write_rows`].
//!
//! Upstream: `pkg/printers/internalversion/printers.go`.
//!
//! Not here: the content of a row's `object` field (the API server passes a closure), and content
//! negotiation.

mod apps;
mod batch;
mod core;
mod custom;
mod duration;
mod network;
mod pod;
mod policy;
mod row;
mod storage;

use std::borrow::Cow;

use api_kinds::ResourceInfo;
use api_machinery::Object;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

pub use custom::CustomColumns;
pub use duration::human_duration;
use row::{RowSource, is_age_placeholder};

/// The definition of one table column.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TableColumn {
    pub name: Cow<'static, str>,
    #[serde(rename = "type")]
    pub typ: Cow<'static, str>,
    /// `name` if the column holds an object's name, and empty otherwise.
    pub format: Cow<'static, str>,
    pub description: Cow<'static, str>,
    /// Columns with priority 0 are always shown. Others are shown only with `-o wide`.
    pub priority: i32,
}

/// The columns of one resource and the function that computes its cells.
pub struct TablePrinter {
    columns: &'static [TableColumn],
    cells: fn(&RowSource<'_>) -> Vec<Value>,
}

const fn column(name: &'static str, typ: &'static str, description: &'static str) -> TableColumn {
    TableColumn {
        name: Cow::Borrowed(name),
        typ: Cow::Borrowed(typ),
        format: Cow::Borrowed(""),
        description: Cow::Borrowed(description),
        priority: 0,
    }
}
const fn text(name: &'static str, description: &'static str) -> TableColumn {
    column(name, "string", description)
}
const fn number(name: &'static str, description: &'static str) -> TableColumn {
    column(name, "integer", description)
}
const fn boolean(name: &'static str, description: &'static str) -> TableColumn {
    column(name, "boolean", description)
}
/// A string column that is shown only with `-o wide`.
const fn wide(name: &'static str, description: &'static str) -> TableColumn {
    TableColumn {
        name: Cow::Borrowed(name),
        typ: Cow::Borrowed("string"),
        format: Cow::Borrowed(""),
        description: Cow::Borrowed(description),
        priority: 1,
    }
}

/// A column whose cells name an object.
const fn name_column(name: &'static str, description: &'static str, priority: i32) -> TableColumn {
    TableColumn {
        name: Cow::Borrowed(name),
        typ: Cow::Borrowed("string"),
        format: Cow::Borrowed("name"),
        description: Cow::Borrowed(description),
        priority,
    }
}

const NAME: TableColumn =
    name_column("Name", "Name of the object, unique for its resource within its namespace.", 0);
const AGE: TableColumn = text("Age", "Time since the object was created.");
const CONTAINERS: TableColumn = wide("Containers", "Names of the template's containers.");
const IMAGES: TableColumn = wide("Images", "Images of the template's containers.");
const SELECTOR: TableColumn = wide("Selector", "The label selector for the pods.");

/// The printer for resources that have no columns of their own.
const DEFAULT: TablePrinter = TablePrinter {
    columns: &[NAME, column("Created At", "date", "When the object was created.")],
    cells: |row| {
        vec![row.name(), json!(row.object.header.created.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())]
    },
};
/// The printer for resources for which upstream shows only the name and age.
const NAME_AND_AGE: TablePrinter =
    TablePrinter { columns: &[NAME, AGE], cells: |row| vec![row.name(), row.age()] };

/// The columns of a `Scale`, which belongs to no single resource.
pub const SCALE_COLUMNS: &[TableColumn] = &[
    text("Name", "Name of the scaled object."),
    number("Desired", "The desired number of replicas."),
    number("Available", "The observed number of replicas."),
    AGE,
];

/// Returns the cells of a `Scale`, in the order of [`SCALE_COLUMNS`].
pub fn scale_cells(scale: &Object, now: Timestamp) -> Vec<Value> {
    let row = RowSource::new(scale, now);
    let age = duration::since(scale.header.created, now);
    vec![row.name(), row.int("spec.replicas").into(), row.int("status.replicas").into(), age.into()]
}

/// Selects the printer by storage version. Both autoscaler versions therefore share a printer, and so do both
/// event APIs.
fn printer(resource: &ResourceInfo) -> &'static TablePrinter {
    let group = &*resource.storage.group;
    let plural = &*resource.storage.resource;
    let specific_printer = match group {
        "" => core::printer(plural),
        "apps" => apps::printer(plural),
        "batch" | "autoscaling" | "scheduling.k8s.io" | "resource.k8s.io" => batch::printer(plural),
        "networking.k8s.io" | "discovery.k8s.io" => network::printer(plural),
        "storage.k8s.io" | "storagemigration.k8s.io" => storage::printer(plural),
        "policy"
        | "rbac.authorization.k8s.io"
        | "certificates.k8s.io"
        | "coordination.k8s.io"
        | "node.k8s.io"
        | "admissionregistration.k8s.io"
        | "apiregistration.k8s.io"
        | "flowcontrol.apiserver.k8s.io" => policy::printer(plural),
        _ => None,
    };
    specific_printer.unwrap_or(&DEFAULT)
}

/// Returns the columns of a built-in resource. A resource without a printer gets the name and the creation
/// time.
pub fn columns(resource: &ResourceInfo) -> &'static [TableColumn] {
    printer(resource).columns
}

/// Returns the cells of one row, in the order of [`columns`]. Ages are relative to `now`.
pub fn cells(resource: &ResourceInfo, object: &Object, now: Timestamp) -> Vec<Value> {
    cells_and_conditions(resource, object, now).0
}

/// Like [`cells`], but also returns the row's `conditions`, with which completed pods are marked.
pub fn cells_and_conditions(
    resource: &ResourceInfo,
    object: &Object,
    now: Timestamp,
) -> (Vec<Value>, Option<Value>) {
    let row = RowSource::new(object, now);
    let mut cells = (printer(resource).cells)(&row);
    for cell in cells.iter_mut().filter(|cell| is_age_placeholder(cell)) {
        *cell = duration::since(object.header.created, now).into();
    }
    (cells, row.row_conditions.take())
}

/// Stands for the object's age in a [`RowTemplate`]. JSON text never contains this byte.
const AGE_MARKER: u8 = 0;

/// The JSON of a row up to the value of its `object`, without the object's age.
#[derive(Debug)]
pub struct RowTemplate {
    /// The input for [`write_row_start`].
    pub bytes: Vec<u8>,
    /// False if a cell other than the age depends on the current time.
    pub is_reusable: bool,
}

/// Builds the row of a built-in object.
pub fn row_template(resource: &ResourceInfo, object: &Object, now: Timestamp) -> RowTemplate {
    let row = RowSource::new(object, now);
    let cells = (printer(resource).cells)(&row);
    let mut bytes = Vec::with_capacity(256);
    write_cells(
        &cells,
        row.row_conditions.take().as_ref(),
        &mut bytes,
        |cell, out| match is_age_placeholder(cell) {
            true => out.push(AGE_MARKER),
            false => append_json(cell, out),
        },
    );
    RowTemplate { bytes, is_reusable: !row.has_read_clock() }
}

/// Appends the row that `template` holds for `object`. The caller appends the value of the row's `object` and `}`.
pub fn write_row_start(template: &[u8], object: &Object, now: Timestamp, out: &mut Vec<u8>) {
    for (index, part) in template.split(|byte| *byte == AGE_MARKER).enumerate() {
        if index > 0 {
            append_json(&duration::since(object.header.created, now), out);
        }
        out.extend_from_slice(part);
    }
}

/// The fields of a table other than its rows.
#[derive(Debug, Clone)]
pub struct TableHeader<'a> {
    /// `meta.k8s.io/v1`, or `meta.k8s.io/v1beta1` if the client requests it.
    pub api_version: &'a str,
    pub resource_version: Option<u64>,
    pub continue_token: Option<&'a str>,
    pub remaining: Option<u64>,
    /// `None` omits the column definitions. This is used for `noHeaders` and for every watch event after the
    /// first.
    pub columns: Option<&'a [TableColumn]>,
}

/// Returns the JSON of a table with one row per object. `put_object` appends the JSON for the row's `object`
/// field: the object, its metadata or `null`.
pub fn write<'a>(
    head: &TableHeader<'_>,
    resource: &ResourceInfo,
    objects: impl IntoIterator<Item = &'a Object>,
    now: Timestamp,
    mut put_object: impl FnMut(&Object, &mut Vec<u8>),
) -> Vec<u8> {
    let rows = objects.into_iter().map(|object| {
        let mut member = Vec::new();
        put_object(object, &mut member);
        let (cells, conditions) = cells_and_conditions(resource, object, now);
        (cells, conditions, member)
    });
    write_rows(head, rows)
}

/// Like [`write()`], for rows that the caller builds, such as those of a custom resource. Each row is a tuple
/// of cells, conditions and the JSON of `object`.
pub fn write_rows(
    head: &TableHeader<'_>,
    rows: impl IntoIterator<Item = (Vec<Value>, Option<Value>, Vec<u8>)>,
) -> Vec<u8> {
    let mut out = write_head(head);
    for (index, (cells, conditions, object)) in rows.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_row(&cells, conditions.as_ref(), &object, &mut out);
    }
    out.extend_from_slice(b"]}");
    out
}

/// Returns the JSON that precedes the first row. The rows are separated by commas and followed by `]}`.
pub fn write_head(head: &TableHeader<'_>) -> Vec<u8> {
    let mut metadata = json!({});
    if let Some(revision) = head.resource_version {
        metadata["resourceVersion"] = revision.to_string().into();
    }
    if let Some(token) = head.continue_token {
        metadata["continue"] = token.into();
    }
    if let Some(count) = head.remaining {
        metadata["remainingItemCount"] = count.into();
    }
    let mut out = Vec::with_capacity(1024);
    out.extend_from_slice(b"{\"kind\":\"Table\",\"apiVersion\":");
    append_json(&head.api_version, &mut out);
    out.extend_from_slice(b",\"metadata\":");
    append_json(&metadata, &mut out);
    out.extend_from_slice(b",\"columnDefinitions\":");
    append_json(&head.columns, &mut out);
    out.extend_from_slice(b",\"rows\":[");
    out
}

/// Appends one row. `object` is the JSON of the embedded object, or empty.
pub fn write_row(cells: &[Value], conditions: Option<&Value>, object: &[u8], out: &mut Vec<u8>) {
    write_cells(cells, conditions, out, append_json);
    out.extend_from_slice(if object.is_empty() { b"null" } else { object });
    out.push(b'}');
}

/// Appends a row up to the value of its `object`.
fn write_cells(
    cells: &[Value],
    conditions: Option<&Value>,
    out: &mut Vec<u8>,
    write_cell: impl Fn(&Value, &mut Vec<u8>),
) {
    out.extend_from_slice(b"{\"cells\":[");
    for (index, cell) in cells.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_cell(cell, out);
    }
    out.push(b']');
    if let Some(conditions) = conditions {
        out.extend_from_slice(b",\"conditions\":");
        append_json(conditions, out);
    }
    out.extend_from_slice(b",\"object\":");
}

fn append_json(value: &impl Serialize, out: &mut Vec<u8>) {
    // Serialization cannot fail: all keys are strings, and writing to a `Vec` always succeeds.
    serde_json::to_writer(out, value).expect("table data always serializes");
}

#[cfg(test)]
mod tests;
