//! Writes and loads a logical dump of the whole database. A dump of SQLite loads into PostgreSQL, and the
//! other way around.
//!
//! A dump is gzip-compressed JSON, one value per line. The first line has its version. Each further object starts a
//! table and names its columns, and each following array is one row. Neither direction holds the uncompressed text in memory.
//!
//! Not here: encryption and storage (`manager-recovery`).

use std::io::{BufRead, BufReader, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::journal::{self, JournalEntry};
use super::schema::{self, Column, Record, Schema, Table, column_list, parameter_list};
use super::statement::dynamic_sql;
use super::{CountRow, DbError, DbTransaction, ManagerDb, sql, undecodable};

/// The version of a dump. Added tables and columns do not raise it. Version 1 had no line with its number.
pub(crate) const VERSION: u32 = 2;

/// Maximum number of values in one `INSERT`. Parsing the numbered parameters takes SQLite quadratic time.
const MAX_VALUES_PER_INSERT: usize = 500;

/// The row counter of the newest dump, for as long as that runs.
pub(crate) type DumpProgress = Arc<parking_lot::Mutex<Weak<AtomicU64>>>;

/// A snapshot of the database.
pub struct Dump {
    /// The last journal segment whose changes it contains.
    pub segment: i64,
    pub bytes: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Line {
    Row(Vec<Json>),
    Table { table: String, columns: Vec<String> },
}

#[derive(Serialize, Deserialize)]
struct Header {
    version: u32,
}

fn write_line(writer: &mut impl Write, line: &impl Serialize) -> Result<(), sqlx::Error> {
    let mut text = serde_json::to_vec(line).map_err(|error| undecodable("dump", error))?;
    text.push(b'\n');
    Ok(writer.write_all(&text)?)
}

/// Checks the dump's version, and returns the lines that follow it.
fn read_lines(dump: &[u8]) -> Result<impl Iterator<Item = Result<Line, sqlx::Error>> + Send, DbError> {
    let mut lines = BufReader::new(GzDecoder::new(dump))
        .lines()
        .map(|line| line.map_err(|error| undecodable("dump", error)));
    let first = lines.next().transpose()?.unwrap_or_default();
    let version = serde_json::from_str(&first).map_or(1, |header: Header| header.version);
    if version != VERSION {
        return Err(DbError::DumpVersion(version));
    }
    Ok(lines.map(|line| serde_json::from_str(&line?).map_err(|error| undecodable("dump", error))))
}

impl ManagerDb {
    /// Returns the number of rows that a running dump of this process has read.
    pub fn dumped_rows(&self) -> Option<u64> {
        self.dump_progress.lock().upgrade().map(|rows| rows.load(Ordering::Relaxed))
    }

    /// Dumps all tables as of one moment. It does not block writers.
    pub async fn dump(&self) -> Result<Dump, DbError> {
        let rows = Arc::new(AtomicU64::new(0));
        *self.dump_progress.lock() = Arc::downgrade(&rows);

        let mut tx = self.snapshot().await?;
        let segment = journal::read_state(&mut tx).await?.segment;
        // Read the schema again, because a manager of a newer release may have added to it.
        let mut schema = Schema::read(&mut tx).await?;
        // Loading the other tables fires the triggers that fill the outbox, so it must be replaced last.
        schema.tables.sort_by_key(|table| table.name == "journal_outbox");
        let mut writer = GzEncoder::new(Vec::new(), Compression::fast());
        write_line(&mut writer, &Header { version: VERSION })?;
        for table in &schema.tables {
            let columns = table.columns.iter().map(|column| column.name.clone()).collect();
            write_line(&mut writer, &Line::Table { table: table.name.clone(), columns })?;
            tx.for_each(table.select(""), |row| {
                rows.fetch_add(1, Ordering::Relaxed);
                let values = table.columns.iter().map(|column| column.read(row));
                write_line(&mut writer, &Line::Row(values.collect::<Result<_, _>>()?))
            })
            .await?;
        }
        Ok(Dump { segment, bytes: writer.finish().map_err(sqlx::Error::Io)? })
    }
}

/// Returns true if the database has no fleet and no data.
pub async fn is_empty(tx: &mut DbTransaction) -> Result<bool, DbError> {
    journal::lock_state(tx).await?;
    let count = sql("SELECT (SELECT COUNT(*) FROM fleet) + (SELECT COUNT(*) FROM organizations)
         + (SELECT COUNT(*) FROM users) + (SELECT COUNT(*) FROM cells) AS n");
    Ok(tx.one::<CountRow>(count).await?.is_some_and(|count| count.0 == 0))
}

/// Loads a dump into an empty database. Returns the tables and columns that were left out because they are
/// from a newer release.
pub async fn load(tx: &mut DbTransaction, dump: &[u8]) -> Result<Vec<String>, DbError> {
    let lines = read_lines(dump)?;
    let schema = Schema::read(tx).await?;
    set_triggers(tx, &schema, "DISABLE").await?;

    let mut unknown = Vec::new();
    let mut batch = None::<InsertBatch<'_>>;
    for line in lines {
        match line? {
            Line::Table { table: name, columns } => {
                if let Some(mut finished) = batch.take() {
                    finished.flush(tx).await?;
                }
                let Some(table) = schema.find(&name) else {
                    unknown.push(name);
                    continue;
                };

                // Remove the rows that migrations and triggers have inserted.
                tx.run(dynamic_sql(format!("DELETE FROM \"{}\"", table.name))).await?;
                let mut known = Vec::new();
                for (index, wanted) in columns.iter().enumerate() {
                    match table.columns.iter().find(|column| column.name == *wanted) {
                        Some(column) => known.push((index, column)),
                        None => unknown.push(format!("{name}.{wanted}")),
                    }
                }
                batch = Some(InsertBatch { table, columns: known, rows: Vec::new() });
            }
            Line::Row(row) => {
                let Some(batch) = &mut batch else { continue };
                batch.rows.push(row);
                if (batch.rows.len() + 1) * batch.columns.len() > MAX_VALUES_PER_INSERT {
                    batch.flush(tx).await?;
                }
            }
        }
    }

    if let Some(mut finished) = batch {
        finished.flush(tx).await?;
    }
    set_triggers(tx, &schema, "ENABLE").await?;
    Ok(unknown)
}

/// Switches PostgreSQL's triggers off or on, because they would take most of a load's time. SQLite cannot do that.
async fn set_triggers(tx: &mut DbTransaction, schema: &Schema, action: &str) -> Result<(), DbError> {
    if matches!(tx, DbTransaction::Postgres(_)) {
        for table in &schema.tables {
            tx.run(dynamic_sql(format!("ALTER TABLE \"{}\" {action} TRIGGER USER", table.name))).await?;
        }
    }
    Ok(())
}

struct InsertBatch<'a> {
    table: &'a Table,
    /// Each column with its index in the rows.
    columns: Vec<(usize, &'a Column)>,
    rows: Vec<Vec<Json>>,
}

impl InsertBatch<'_> {
    async fn flush(&mut self, tx: &mut DbTransaction) -> Result<(), DbError> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let width = self.columns.len();
        let tuples: Vec<String> =
            (0..self.rows.len()).map(|row| parameter_list(1 + row * width, width)).collect();
        let mut insert = dynamic_sql(format!(
            "INSERT INTO \"{}\" ({}) VALUES {}",
            self.table.name,
            column_list(self.columns.iter().map(|(_, column)| *column)),
            tuples.join(", ")
        ));
        for row in self.rows.drain(..) {
            for (index, column) in &self.columns {
                insert = insert.bind(column.to_value(row.get(*index).unwrap_or(&Json::Null)));
            }
        }
        tx.run(insert).await.map(drop)
    }
}

/// Returns the journal entries in a dump that are not in the segments up to `segment`.
pub fn journal_entries_after(dump: &[u8], segment: i64) -> Result<Vec<JournalEntry>, DbError> {
    let mut entries = Vec::new();
    let mut journal_columns = None;
    for line in read_lines(dump)? {
        match (line?, &journal_columns) {
            (Line::Table { table, columns }, _) => journal_columns = (table == "journal").then_some(columns),
            (Line::Row(values), Some(columns)) => {
                let record: Record = columns.iter().cloned().zip(values).collect();
                if record.get("segment").and_then(Json::as_i64).is_none_or(|number| number > segment) {
                    entries.push(JournalEntry {
                        subject: schema::text(&record, "subject").to_owned(),
                        changed_ms: schema::number(&record, "changed_ms"),
                        content: record.get("content").and_then(Json::as_str).map(str::to_owned),
                    });
                }
            }
            (Line::Row(_), None) => {}
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::DatabaseUrl;

    #[tokio::test]
    #[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
    async fn old_dump_is_refused_before_anything_is_loaded() {
        let mut writer = GzEncoder::new(Vec::new(), Compression::fast());
        let columns = ["created_ms", "id", "name"].map(str::to_owned).to_vec();
        write_line(&mut writer, &Line::Table { table: "organizations".to_owned(), columns }).unwrap();
        write_line(&mut writer, &Line::Row(vec![0.into(), "a".into(), "a".into()])).unwrap();
        let old = writer.finish().unwrap();
        assert_matches!(journal_entries_after(&old, 0), Err(DbError::DumpVersion(1)));

        let dir = tempfile::tempdir().unwrap();
        let mut postgres = dev_testkit::TestPostgres::start().unwrap();
        for url in [
            DatabaseUrl::Sqlite(dir.path().join("manager.db")),
            postgres.database().unwrap().parse().unwrap(),
        ] {
            let db = ManagerDb::open(&url).await.unwrap();
            let current = db.dump().await.unwrap().bytes;
            let mut tx = db.begin().await.unwrap();
            assert_matches!(load(&mut tx, &old).await, Err(DbError::DumpVersion(1)), "{url}");
            assert!(is_empty(&mut tx).await.unwrap(), "{url}");
            assert_eq!(load(&mut tx, &current).await.unwrap(), Vec::<String>::new(), "{url}");
        }
    }
}
