//! Decodes the rows of query results.
//!
//! [`FromColumn`] decodes a column by the Rust type that receives it, and `from_row!` derives [`FromDbRow`] from a list
//! of fields. A value that cannot be decoded produces an error that names its column.
//!
//! Not here: sqlx's own derive macros, which would compile its drivers a second time for the build machine.

use std::fmt::Display;
use std::net::SocketAddr;

use base_clock::Timestamp;
use base_ids::{
    CellId, ClusterId, FleetId, FleetMemberId, LinkId, LinkSessionId, NodePoolId, OperationId, OrgId, Slug,
    UserId,
};
use fleet_model::fleet::FleetRole;
use fleet_model::isolation::Isolation;
use fleet_model::replication::CellState;
use fleet_model::shard::ShardName;
use fleet_model::{ClusterState, EmailAddress, OperationKind, OperationState, Role};
use serde::de::DeserializeOwned;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{Row as _, ValueRef as _};

/// One row of a query result.
pub enum DbRow {
    Sqlite(SqliteRow),
    Postgres(PgRow),
}

impl DbRow {
    /// Decodes a column. Only an `Option` or a list accepts NULL.
    pub fn get<T: FromColumn>(&self, column: &str) -> Result<T, sqlx::Error> {
        T::from_column(self, column)
    }

    /// Parses a text column as JSON.
    pub fn json<T: DeserializeOwned>(&self, column: &str) -> Result<T, sqlx::Error> {
        serde_json::from_str(&self.get::<String>(column)?).map_err(|error| undecodable(column, error))
    }

    /// Like [`DbRow::json`], for a column that may be NULL.
    pub fn optional_json<T: DeserializeOwned>(&self, column: &str) -> Result<Option<T>, sqlx::Error> {
        if self.is_null(column)? { Ok(None) } else { self.json(column).map(Some) }
    }

    fn is_null(&self, column: &str) -> Result<bool, sqlx::Error> {
        Ok(match self {
            DbRow::Sqlite(row) => row.try_get_raw(column)?.is_null(),
            DbRow::Postgres(row) => row.try_get_raw(column)?.is_null(),
        })
    }
}

/// Builds the error for a column with an invalid value.
pub fn undecodable(column: &str, reason: impl Display) -> sqlx::Error {
    sqlx::Error::ColumnDecode { index: column.to_owned(), source: reason.to_string().into() }
}

/// A type that can be decoded from a row.
pub trait FromDbRow: Sized {
    fn read(row: &DbRow) -> Result<Self, sqlx::Error>;
}

/// Implements [`FromDbRow`]. A tuple struct lists its columns: `from_row!(ReplicaRow("cluster_id", "cell_id"))`.
/// Other structs list their fields, each in one of these forms:
///
/// | form | value |
/// |---|---|
/// | `name` | the column `name` |
/// | `created_at: "created_ms"` | a column with another name |
/// | `labels as json`, `spec: "column" as json` | a column of JSON text |
/// | `user as flatten` | another [`FromDbRow`], from the same row |
/// | `online = false` | a value that is not stored |
macro_rules! from_row {
    ($type:ident($($column:literal),+)) => {
        impl $crate::FromDbRow for $type {
            fn read(row: &$crate::DbRow) -> Result<$type, sqlx::Error> {
                Ok($type($(row.get($column)?),+))
            }
        }
    };
    ($type:ident { $($field:ident $(: $column:literal)? $(as $form:ident)? $(= $value:expr)?),+ $(,)? }) => {
        impl $crate::FromDbRow for $type {
            fn read(row: &$crate::DbRow) -> Result<$type, sqlx::Error> {
                Ok($type { $($field: from_row!(@value row, $field $(: $column)? $(as $form)? $(= $value)?)),+ })
            }
        }
    };
    (@value $row:ident, $field:ident) => { $row.get(stringify!($field))? };
    (@value $row:ident, $field:ident: $column:literal) => { $row.get($column)? };
    (@value $row:ident, $field:ident as json) => { $row.json(stringify!($field))? };
    (@value $row:ident, $field:ident: $column:literal as json) => { $row.json($column)? };
    (@value $row:ident, $field:ident as flatten) => { $crate::FromDbRow::read($row)? };
    (@value $row:ident, $field:ident = $value:expr) => { $value };
}
pub(crate) use from_row;

/// The column `n` of a `SELECT COUNT(*) AS n`.
pub struct CountRow(pub i64);

from_row!(CountRow("n"));

/// A type that can be decoded from one column.
pub trait FromColumn: Sized {
    fn from_column(row: &DbRow, column: &str) -> Result<Self, sqlx::Error>;
}

impl<T: FromColumn> FromColumn for Option<T> {
    fn from_column(row: &DbRow, column: &str) -> Result<Option<T>, sqlx::Error> {
        if row.is_null(column)? { Ok(None) } else { row.get(column).map(Some) }
    }
}

/// Implements [`FromColumn`] for the types that the databases store.
macro_rules! stored {
    ($($type:ty),+) => {$(
        impl FromColumn for $type {
            fn from_column(row: &DbRow, column: &str) -> Result<$type, sqlx::Error> {
                // sqlx would turn SQLite's NULL into 0 or an empty text.
                let value: Option<$type> = match row {
                    DbRow::Sqlite(row) => row.try_get(column)?,
                    DbRow::Postgres(row) => row.try_get(column)?,
                };
                value.ok_or_else(|| undecodable(column, "is NULL"))
            }
        }
    )+};
}
stored!(String, i64);

/// Implements [`FromColumn`] with a conversion from a stored type, which returns a `Result`.
macro_rules! converted {
    ($($type:ty),+ => |$value:ident: $stored:ty| $convert:expr) => {$(
        impl FromColumn for $type {
            fn from_column(row: &DbRow, column: &str) -> Result<$type, sqlx::Error> {
                let $value: $stored = row.get(column)?;
                $convert.map_err(|error| undecodable(column, error))
            }
        }
    )+};
}
converted!(u8, u32, u64 => |number: i64| Self::try_from(number));
converted!(Timestamp => |number: i64| Timestamp::from_millisecond(number));
converted!(CellId, ClusterId, FleetId, FleetMemberId, NodePoolId, OperationId, OrgId, UserId => |text: String| text.parse::<Self>());
converted!(EmailAddress, Isolation, LinkId, LinkSessionId, ShardName, Slug, SocketAddr => |text: String| text.parse::<Self>());
converted!(CellState, ClusterState, FleetRole, OperationState, Role => |text: String| Self::parse(&text).ok_or(&text));
// The result of `string_agg(cell_id, ' ')`, which is NULL if there are no rows.
converted!(Vec<CellId> => |text: Option<String>| {
    text.unwrap_or_default().split_whitespace().map(str::parse).collect::<Result<Self, _>>()
});

impl FromColumn for bool {
    fn from_column(row: &DbRow, column: &str) -> Result<bool, sqlx::Error> {
        Ok(row.get::<i64>(column)? != 0)
    }
}

/// A newer manager may start operations of other kinds.
impl FromColumn for OperationKind {
    fn from_column(row: &DbRow, column: &str) -> Result<OperationKind, sqlx::Error> {
        Ok(OperationKind::parse(&row.get::<String>(column)?).unwrap_or(OperationKind::Unknown))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{DatabaseUrl, DbError, ManagerDb, sql};

    #[derive(Debug, PartialEq)]
    struct Sample {
        size: u8,
        owner: Option<Slug>,
        tags: Vec<String>,
        cached: bool,
    }

    from_row!(Sample { size, owner: "owner_name", tags as json, cached = true });

    #[tokio::test]
    async fn decodes_by_type_and_names_the_invalid_column() {
        let dir = tempfile::tempdir().unwrap();
        let db = ManagerDb::open(&DatabaseUrl::Sqlite(dir.path().join("manager.db"))).await.unwrap();
        let read = async |size: Option<i64>, owner: Option<&str>, tags: &str| {
            let select = sql("SELECT $1 AS size, $2 AS owner_name, $3 AS tags");
            db.one::<Sample>(select.bind(size).bind(owner).bind(tags)).await
        };
        let expected = Sample { size: 3, owner: None, tags: vec!["a".to_owned()], cached: true };
        assert_eq!(read(Some(3), None, r#"["a"]"#).await.unwrap(), Some(expected));

        for (size, owner, tags, column) in [
            (None, None, "[]", "size"),
            (Some(256), None, "[]", "size"),
            (Some(1), Some("No Slug"), "[]", "owner_name"),
            (Some(1), None, "{", "tags"),
        ] {
            let error = read(size, owner, tags).await.unwrap_err();
            assert_matches!(&error, DbError::Sql(sqlx::Error::ColumnDecode { index, .. }) if index == column,
                "{column}"
            );
        }
    }
}
