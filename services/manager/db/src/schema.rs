//! Discovers the database's tables, and reads and writes their rows without knowing their meaning.
//!
//! Dumps, the journal and descriptors are built on this, so a new column needs no code there. Names of tables
//! and columns in the generated SQL always come from the database's catalog, never from a dump.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::statement::{Value, dynamic_sql};
use super::{DbError, DbRow, DbTransaction, FromDbRow, SqlStatement, from_row, sql, undecodable};

/// A row by column name. Values are strings, integers or null.
pub type Record = BTreeMap<String, Json>;

/// All tables, each after the tables that it references.
#[derive(Debug, Default)]
pub struct Schema {
    pub(crate) tables: Vec<Table>,
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    /// Sorted by name.
    pub(crate) columns: Vec<Column>,
}

#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// The column is a `BIGINT`. All others are read as text.
    is_number: bool,
    is_key: bool,
}

struct ColumnRow(String, Column);

impl FromDbRow for ColumnRow {
    fn read(row: &DbRow) -> Result<ColumnRow, sqlx::Error> {
        let column_type = row.get::<String>("column_type")?.to_ascii_lowercase();
        let is_number = matches!(column_type.as_str(), "bigint" | "integer");
        let column = Column { name: row.get("column_name")?, is_number, is_key: row.get("is_key")? };
        Ok(ColumnRow(row.get("table_name")?, column))
    }
}

/// A foreign key from the first table to the second.
struct ReferenceRow(String, String);

from_row!(ReferenceRow("child", "parent"));

const SQLITE_COLUMNS: &str = "SELECT t.name AS table_name, c.name AS column_name, c.type AS column_type, c.pk AS is_key
     FROM sqlite_master t JOIN pragma_table_info(t.name) c WHERE t.type = 'table' AND t.name NOT LIKE 'sqlite%'";
const SQLITE_REFERENCES: &str = "SELECT t.name AS child, f.\"table\" AS parent
     FROM sqlite_master t JOIN pragma_foreign_key_list(t.name) f WHERE t.type = 'table'";
const POSTGRES_COLUMNS: &str = "SELECT t.relname::text AS table_name, c.attname::text AS column_name,
         format_type(c.atttypid, NULL) AS column_type,
         (CASE WHEN c.attnum = ANY (k.conkey) THEN 1 ELSE 0 END)::bigint AS is_key
     FROM pg_class t JOIN pg_attribute c ON c.attrelid = t.oid
         LEFT JOIN pg_constraint k ON k.conrelid = t.oid AND k.contype = 'p'
     WHERE t.relkind = 'r' AND c.attnum > 0 AND NOT c.attisdropped
         AND t.relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('_sqlx_migrations'))
         AND t.relowner = (SELECT relowner FROM pg_class WHERE oid = to_regclass('_sqlx_migrations'))";
const POSTGRES_REFERENCES: &str = "SELECT c.relname::text AS child, p.relname::text AS parent
     FROM pg_constraint k JOIN pg_class c ON c.oid = k.conrelid JOIN pg_class p ON p.oid = k.confrelid
     WHERE k.contype = 'f' AND pg_table_is_visible(c.oid)";

impl Schema {
    pub(crate) async fn read(tx: &mut DbTransaction) -> Result<Schema, DbError> {
        let (columns, references) = match tx {
            DbTransaction::Sqlite(_) => (SQLITE_COLUMNS, SQLITE_REFERENCES),
            DbTransaction::Postgres(_) => (POSTGRES_COLUMNS, POSTGRES_REFERENCES),
        };

        let mut remaining: BTreeMap<String, Vec<Column>> = BTreeMap::new();
        for ColumnRow(table, column) in tx.all::<ColumnRow>(sql(columns)).await? {
            remaining.entry(table).or_default().push(column);
        }
        remaining.remove("_sqlx_migrations");

        // Order the tables so that each comes after the tables that it references.
        let references: Vec<ReferenceRow> = tx.all(sql(references)).await?;
        let mut tables = Vec::new();
        while !remaining.is_empty() {
            let blocked: BTreeSet<&String> = references
                .iter()
                .filter(|ReferenceRow(child, parent)| child != parent && remaining.contains_key(parent))
                .map(|reference| &reference.0)
                .collect();
            let next = remaining.keys().find(|name| !blocked.contains(name)).cloned();
            let (name, mut columns) = next
                .and_then(|name| remaining.remove_entry(&name))
                .ok_or_else(|| undecodable("parent", "the foreign keys form a cycle"))?;
            columns.sort_by(|left, right| left.name.cmp(&right.name));
            tables.push(Table { name, columns });
        }

        Ok(Schema { tables })
    }

    pub(crate) fn find(&self, name: &str) -> Option<&Table> {
        self.tables.iter().find(|table| table.name == name)
    }

    /// Returns a table that the migrations have created.
    pub(crate) fn table(&self, name: &str) -> Result<&Table, DbError> {
        Ok(self.find(name).ok_or_else(|| undecodable(name, "no such table"))?)
    }
}

impl Column {
    /// Converts a value for binding. PostgreSQL needs the type of a null.
    pub(crate) fn to_value(&self, value: &Json) -> Value {
        match value {
            Json::String(text) if self.is_number => Value::Number(text.parse().ok()),
            _ if self.is_number => Value::Number(value.as_i64()),
            _ => Value::Text(value.as_str().map(str::to_owned)),
        }
    }

    pub(crate) fn read(&self, row: &DbRow) -> Result<Json, sqlx::Error> {
        Ok(if self.is_number {
            row.get::<Option<i64>>(&self.name)?.into()
        } else {
            row.get::<Option<String>>(&self.name)?.into()
        })
    }
}

/// Formats `"a", "b"`.
pub(crate) fn column_list<'a>(columns: impl IntoIterator<Item = &'a Column>) -> String {
    columns.into_iter().map(|column| format!("\"{}\"", column.name)).collect::<Vec<_>>().join(", ")
}

/// Formats `($first, …)` with `count` parameters.
pub(crate) fn parameter_list(first: usize, count: usize) -> String {
    let parameters: Vec<String> = (first..first + count).map(|number| format!("${number}")).collect();
    format!("({})", parameters.join(", "))
}

impl Table {
    /// Returns the columns of the primary key, sorted by name.
    pub(crate) fn key(&self) -> Vec<&Column> {
        self.columns.iter().filter(|column| column.is_key).collect()
    }

    /// Builds `SELECT` of all columns, followed by `rest`.
    pub(crate) fn select(&self, rest: &str) -> SqlStatement {
        dynamic_sql(format!("SELECT {} FROM \"{}\" {rest}", column_list(&self.columns), self.name))
    }

    /// Runs a statement from [`Table::select`].
    pub(crate) async fn records(
        &self,
        tx: &mut DbTransaction,
        select: SqlStatement,
    ) -> Result<Vec<Record>, DbError> {
        let mut records = Vec::new();
        tx.for_each(select, |row| {
            let values = self.columns.iter().map(|column| Ok((column.name.clone(), column.read(row)?)));
            records.push(values.collect::<Result<Record, sqlx::Error>>()?);
            Ok(())
        })
        .await?;
        Ok(records)
    }

    /// Reads the row whose key has the values in `key`, which are separated by slashes.
    pub(crate) async fn get(&self, tx: &mut DbTransaction, key: &str) -> Result<Option<Record>, DbError> {
        let select = self.bind_key(self.select(&self.where_key()), key);
        Ok(self.records(tx, select).await?.pop())
    }

    /// Builds the deletion of one row. `key` is as in [`Table::get`].
    pub(crate) fn delete(&self, key: &str) -> SqlStatement {
        self.bind_key(dynamic_sql(format!("DELETE FROM \"{}\" {}", self.name, self.where_key())), key)
    }

    /// Builds a statement that inserts `record` or updates the row with its key. Columns that the table lacks
    /// are ignored, and columns that the record lacks keep their value or default.
    pub(crate) fn upsert(&self, record: &Record) -> SqlStatement {
        let columns: Vec<&Column> =
            self.columns.iter().filter(|column| record.contains_key(&column.name)).collect();
        let updates: Vec<String> =
            columns.iter().map(|column| format!("\"{0}\" = excluded.\"{0}\"", column.name)).collect();
        let statement = dynamic_sql(format!(
            "INSERT INTO \"{}\" ({}) VALUES {} ON CONFLICT ({}) DO UPDATE SET {}",
            self.name,
            column_list(columns.iter().copied()),
            parameter_list(1, columns.len()),
            column_list(self.key()),
            updates.join(", ")
        ));
        columns
            .iter()
            .fold(statement, |statement, column| statement.bind(column.to_value(&record[&column.name])))
    }

    fn where_key(&self) -> String {
        format!("WHERE ({}) = {}", column_list(self.key()), parameter_list(1, self.key().len()))
    }

    fn bind_key(&self, statement: SqlStatement, key: &str) -> SqlStatement {
        let columns = self.key();
        let values = columns.iter().zip(key.splitn(columns.len(), '/'));
        values.fold(statement, |statement, (column, text)| statement.bind(column.to_value(&text.into())))
    }
}

/// Returns a text column of a record, or "" if it is null or missing.
pub(crate) fn text<'a>(record: &'a Record, column: &str) -> &'a str {
    record.get(column).and_then(Json::as_str).unwrap_or_default()
}

/// Returns an integer column of a record, or 0 if it is null or missing.
pub(crate) fn number(record: &Record, column: &str) -> i64 {
    record.get(column).and_then(Json::as_i64).unwrap_or_default()
}
