//! Runs one SQL statement on SQLite or PostgreSQL.
//!
//! `sql("… $1 …").bind(value)` builds a statement as data. [`ManagerDb::all`], [`ManagerDb::one`] and
//! [`ManagerDb::run`], or the same methods of [`DbTransaction`], execute it. [`FromDbRow`] converts a
//! [`DbRow`] to a value.
//!
//! Values are text or 64-bit integers, which both databases treat alike. IDs and names are text, timestamps
//! are milliseconds, and booleans are 1 or 0.

use std::borrow::Cow;

use base_clock::Timestamp;
use base_ids::{
    CellId, ClusterId, FleetId, LinkId, LinkSessionId, NodePoolId, OperationId, OrgId, Slug, UserId,
};
use base_telemetry::TraceSpan;
use futures::future::BoxFuture;
use futures::{TryFutureExt, TryStreamExt};
use sqlx::postgres::PgPool;
use sqlx::sqlite::SqlitePool;
use sqlx::{Postgres, Sqlite, Transaction};

use super::call_limit::{BULK_TIMEOUT, CallLimit};
use super::postgres::PostgresPool;
use super::turns::{Access, OpenTransaction};
use super::{DbError, DbRow, FromDbRow, ManagerDb};

#[derive(Debug, Clone)]
pub(crate) enum DbPool<P = PostgresPool> {
    /// SQLite allows one writer at a time and makes the others retry with growing delays and no fairness.
    /// Writers therefore queue for the single connection in `writer` instead.
    Sqlite {
        readers: SqlitePool,
        writer: SqlitePool,
    },
    Postgres(P),
}

impl DbPool {
    /// Returns the pools for one call or transaction.
    pub(crate) fn current(&self) -> DbPool<PgPool> {
        match self.clone() {
            DbPool::Sqlite { readers, writer } => DbPool::Sqlite { readers, writer },
            DbPool::Postgres(pool) => DbPool::Postgres(pool.current()),
        }
    }
}

impl DbPool<PgPool> {
    fn start_span(&self, text: &str) -> TraceSpan {
        start_span(if matches!(self, DbPool::Sqlite { .. }) { SQLITE } else { POSTGRESQL }, text)
    }

    fn limit(&self) -> CallLimit {
        match self {
            DbPool::Sqlite { .. } => CallLimit::new(None),
            DbPool::Postgres(pool) => CallLimit::new(Some(pool)),
        }
    }
}

/// An SQL statement with its bound values.
#[derive(Debug)]
pub struct SqlStatement {
    text: Cow<'static, str>,
    values: Vec<Value>,
}

#[derive(Debug)]
pub enum Value {
    Text(Option<String>),
    Number(Option<i64>),
}

/// Builds a statement. `text` uses `$1`, `$2` … for the values, in the order in which they are bound.
pub fn sql(text: &'static str) -> SqlStatement {
    SqlStatement { text: text.into(), values: Vec::new() }
}

/// Like [`sql`], for text that is built from names in the database's catalog. It must never contain a value.
pub(crate) fn dynamic_sql(text: String) -> SqlStatement {
    SqlStatement { text: text.into(), values: Vec::new() }
}

impl SqlStatement {
    pub fn bind(mut self, value: impl Into<Value>) -> SqlStatement {
        self.values.push(value.into());
        self
    }

    fn storable(&self) -> Result<(), DbError> {
        let has_nul = |value: &Value| matches!(value, Value::Text(Some(text)) if text.contains('\0'));
        if self.values.iter().any(has_nul) { Err(DbError::Nul) } else { Ok(()) }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(Some(text.to_owned()))
    }
}
impl From<String> for Value {
    fn from(text: String) -> Value {
        Value::Text(Some(text))
    }
}
impl From<&String> for Value {
    fn from(text: &String) -> Value {
        Value::Text(Some(text.clone()))
    }
}
impl From<&Slug> for Value {
    fn from(name: &Slug) -> Value {
        name.as_str().into()
    }
}
impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Number(Some(number))
    }
}
impl From<u32> for Value {
    fn from(number: u32) -> Value {
        Value::Number(Some(i64::from(number)))
    }
}
impl From<bool> for Value {
    fn from(flag: bool) -> Value {
        Value::Number(Some(i64::from(flag)))
    }
}
impl From<Timestamp> for Value {
    fn from(time: Timestamp) -> Value {
        Value::Number(Some(time.as_millisecond()))
    }
}

macro_rules! texts {
    ($($id:ty),*) => {$(
        impl From<$id> for Value {
            fn from(id: $id) -> Value {
                Value::Text(Some(id.to_string()))
            }
        }
        impl From<Option<$id>> for Value {
            fn from(id: Option<$id>) -> Value {
                Value::Text(id.map(|id| id.to_string()))
            }
        }
    )*};
}
texts!(FleetId, OrgId, ClusterId, CellId, OperationId, UserId, NodePoolId, LinkId, LinkSessionId);

macro_rules! optional {
    ($($inner:ty => $kind:ident),*) => {$(
        impl From<Option<$inner>> for Value {
            fn from(value: Option<$inner>) -> Value {
                match value.map(Value::from) {
                    Some(value) => value,
                    None => Value::$kind(None),
                }
            }
        }
    )*};
}
optional!(&str => Text, String => Text, &String => Text, &Slug => Text, i64 => Number, u32 => Number, Timestamp => Number);

/// Converts a statement to an sqlx query. It is a macro because the query types of the two databases differ.
macro_rules! ready {
    ($statement:expr) => {{
        let statement = $statement;
        statement.storable()?;
        let mut query = sqlx::query(sqlx::AssertSqlSafe(statement.text));
        for value in statement.values {
            query = match value {
                Value::Text(text) => query.bind(text),
                Value::Number(number) => query.bind(number),
            };
        }
        query
    }};
}

/// The future of a statement. Boxing keeps sqlx's large futures out of the callers, so they are compiled only here.
type DbFuture<'a, T> = BoxFuture<'a, Result<T, DbError>>;

/// The names of the two databases in OpenTelemetry's semantic conventions.
const SQLITE: &str = "sqlite";
const POSTGRESQL: &str = "postgresql";

/// Starts the span of a statement, which includes its wait for a connection. `text` has placeholders, and no values.
fn start_span(system: &'static str, text: &str) -> TraceSpan {
    let span = TraceSpan::call(system);
    if span.is_recording() {
        let words: Vec<&str> = text.split_whitespace().collect();
        span.rename(words.first().map_or(system, |operation| operation).to_owned());
        span.set("db.system.name", &system);
        span.set("db.query.text", &words.join(" "));
    }
    span
}

/// Ends `span` when `call` ends.
fn with_span<'a, T: 'a>(span: TraceSpan, call: DbFuture<'a, T>) -> DbFuture<'a, T> {
    if !span.is_recording() {
        return call;
    }
    Box::pin(call.inspect_err(move |error| {
        span.fail(match error {
            DbError::Busy(_) => "busy",
            DbError::Full(_) => "full",
            DbError::Constraint => "constraint",
            _ => "_OTHER",
        });
    }))
}

macro_rules! all {
    ($statement:expr, $on:expr, $row:path) => {
        Ok(ready!($statement).fetch_all($on).await?.into_iter().map($row).collect())
    };
}
macro_rules! one {
    ($statement:expr, $on:expr, $row:path) => {
        Ok(ready!($statement).fetch_optional($on).await?.map($row))
    };
}
macro_rules! run {
    ($statement:expr, $on:expr) => {
        Ok(ready!($statement).execute($on).await?.rows_affected())
    };
}

fn decode_all<T: FromDbRow>(rows: Vec<DbRow>) -> Result<Vec<T>, DbError> {
    let mut values = Vec::with_capacity(rows.len());
    for row in rows {
        values.push(T::read(&row)?);
    }
    Ok(values)
}

fn decode_one<T: FromDbRow>(row: Option<DbRow>) -> Result<Option<T>, DbError> {
    match row {
        Some(row) => Ok(Some(T::read(&row)?)),
        None => Ok(None),
    }
}

impl ManagerDb {
    /// Returns all rows.
    pub async fn all<T: FromDbRow>(&self, statement: SqlStatement) -> Result<Vec<T>, DbError> {
        decode_all(self.fetch_all(statement).await?)
    }
    /// Returns the first row, if any.
    pub async fn one<T: FromDbRow>(&self, statement: SqlStatement) -> Result<Option<T>, DbError> {
        decode_one(self.fetch_one(statement).await?)
    }
    fn fetch_all(&self, statement: SqlStatement) -> DbFuture<'_, Vec<DbRow>> {
        let pool = self.pool.current();
        let limit = pool.limit();
        let span = pool.start_span(&statement.text);
        let call = Box::pin(self.turns.run(Access::Read, move |turn| {
            limit.apply(Box::pin(async move {
                let _turn = turn;
                match &pool {
                    DbPool::Sqlite { readers, .. } => all!(statement, readers, DbRow::Sqlite),
                    DbPool::Postgres(pool) => all!(statement, pool, DbRow::Postgres),
                }
            }))
        }));
        with_span(span, call)
    }
    fn fetch_one(&self, statement: SqlStatement) -> DbFuture<'_, Option<DbRow>> {
        let pool = self.pool.current();
        let limit = pool.limit();
        let span = pool.start_span(&statement.text);
        let call = Box::pin(self.turns.run(Access::Read, move |turn| {
            limit.apply(Box::pin(async move {
                let _turn = turn;
                match &pool {
                    DbPool::Sqlite { readers, .. } => one!(statement, readers, DbRow::Sqlite),
                    DbPool::Postgres(pool) => one!(statement, pool, DbRow::Postgres),
                }
            }))
        }));
        with_span(span, call)
    }
    /// Executes the statement and returns the number of affected rows.
    pub fn run(&self, statement: SqlStatement) -> DbFuture<'_, u64> {
        let pool = self.pool.current();
        let limit = pool.limit();
        let span = pool.start_span(&statement.text);
        let call = Box::pin(self.turns.run(Access::Write, move |turn| {
            limit.apply(Box::pin(async move {
                let _turn = turn;
                match &pool {
                    DbPool::Sqlite { writer, .. } => run!(statement, writer),
                    DbPool::Postgres(pool) => run!(statement, pool),
                }
            }))
        }));
        with_span(span, call)
    }
    /// Begins a write transaction, which rolls back when dropped.
    ///
    /// On SQLite it is exclusive from the start. On PostgreSQL each statement sees earlier commits of other
    /// transactions. A transaction that decides based on its reads must therefore first lock the relevant row
    /// with a no-op `UPDATE`. Both databases support that, whereas SQLite lacks `FOR UPDATE`.
    pub fn begin(&self) -> DbFuture<'_, DbTransaction> {
        let pool = self.pool.current();
        let limit = pool.limit();
        let span = pool.start_span("BEGIN");
        let call = Box::pin(self.turns.run(Access::Write, move |turn| {
            Box::pin(async move {
                Ok(match &pool {
                    DbPool::Sqlite { writer, .. } => {
                        let transaction =
                            limit.clone().apply(Box::pin(begin_on_sqlite(writer).err_into())).await?;
                        DbTransaction::Sqlite(OpenTransaction::new(transaction, turn, limit))
                    }
                    DbPool::Postgres(pool) => {
                        let transaction = begin_on_postgres(pool, "BEGIN", limit.clone()).await?;
                        DbTransaction::Postgres(OpenTransaction::new(transaction, turn, limit))
                    }
                })
            })
        }));
        with_span(span, call)
    }
    /// Begins a read-only transaction whose statements all see the same state. It does not block writers.
    pub(crate) fn snapshot(&self) -> DbFuture<'_, DbTransaction> {
        let pool = self.pool.current();
        let limit = pool.limit();
        let span = pool.start_span("BEGIN");
        let call = Box::pin(self.turns.run(Access::Read, move |turn| {
            Box::pin(async move {
                Ok(match &pool {
                    DbPool::Sqlite { readers, .. } => {
                        let transaction = limit.clone().apply(Box::pin(readers.begin().err_into())).await?;
                        DbTransaction::Sqlite(OpenTransaction::new(transaction, turn, limit))
                    }
                    DbPool::Postgres(pool) => {
                        // A dump looks idle while it reads the rows in the socket's buffer. It holds no row locks.
                        let statement = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
                             SET LOCAL idle_in_transaction_session_timeout = '2min'";
                        let transaction = begin_on_postgres(pool, statement, limit.clone()).await?;
                        DbTransaction::Postgres(OpenTransaction::new(transaction, turn, limit))
                    }
                })
            })
        }));
        with_span(span, call)
    }
}

/// A write transaction. See [`ManagerDb::begin`].
pub enum DbTransaction {
    Sqlite(OpenTransaction<Sqlite>),
    Postgres(OpenTransaction<Postgres>),
}

impl DbTransaction {
    fn start_span(&self, text: &str) -> TraceSpan {
        start_span(if matches!(self, DbTransaction::Sqlite(_)) { SQLITE } else { POSTGRESQL }, text)
    }
    fn limit(&self) -> CallLimit {
        match self {
            DbTransaction::Sqlite(tx) => tx.limit.clone(),
            DbTransaction::Postgres(tx) => tx.limit.clone(),
        }
    }
    /// Returns all rows.
    pub async fn all<T: FromDbRow>(&mut self, statement: SqlStatement) -> Result<Vec<T>, DbError> {
        decode_all(self.fetch_all(statement).await?)
    }
    fn fetch_all(&mut self, statement: SqlStatement) -> DbFuture<'_, Vec<DbRow>> {
        let span = self.start_span(&statement.text);
        let call = self.limit().apply(Box::pin(async move {
            match self {
                DbTransaction::Sqlite(tx) => all!(statement, tx.connection()?, DbRow::Sqlite),
                DbTransaction::Postgres(tx) => all!(statement, tx.connection()?, DbRow::Postgres),
            }
        }));
        with_span(span, call)
    }
    /// Returns the first row, if any.
    pub async fn one<T: FromDbRow>(&mut self, statement: SqlStatement) -> Result<Option<T>, DbError> {
        decode_one(self.fetch_one(statement).await?)
    }
    fn fetch_one(&mut self, statement: SqlStatement) -> DbFuture<'_, Option<DbRow>> {
        let span = self.start_span(&statement.text);
        let call = self.limit().apply(Box::pin(async move {
            match self {
                DbTransaction::Sqlite(tx) => one!(statement, tx.connection()?, DbRow::Sqlite),
                DbTransaction::Postgres(tx) => one!(statement, tx.connection()?, DbRow::Postgres),
            }
        }));
        with_span(span, call)
    }
    /// Executes the statement and returns the number of affected rows.
    pub fn run(&mut self, statement: SqlStatement) -> DbFuture<'_, u64> {
        let span = self.start_span(&statement.text);
        let call = self.limit().apply(Box::pin(async move {
            match self {
                DbTransaction::Sqlite(tx) => run!(statement, tx.connection()?),
                DbTransaction::Postgres(tx) => run!(statement, tx.connection()?),
            }
        }));
        with_span(span, call)
    }
    /// Passes each row to `visit`, without holding all of them in memory.
    pub(crate) async fn for_each(
        &mut self,
        statement: SqlStatement,
        mut visit: impl FnMut(&DbRow) -> Result<(), sqlx::Error> + Send,
    ) -> Result<(), DbError> {
        self.visit_rows(statement, &mut visit).await
    }
    fn visit_rows<'a>(
        &'a mut self,
        statement: SqlStatement,
        visit: &'a mut (dyn FnMut(&DbRow) -> Result<(), sqlx::Error> + Send),
    ) -> DbFuture<'a, ()> {
        self.limit().with_timeout(BULK_TIMEOUT).apply(Box::pin(async move {
            let mut rows: futures::stream::BoxStream<'_, Result<DbRow, sqlx::Error>> = match self {
                DbTransaction::Sqlite(tx) => {
                    Box::pin(ready!(statement).fetch(tx.connection()?).map_ok(DbRow::Sqlite))
                }
                DbTransaction::Postgres(tx) => {
                    Box::pin(ready!(statement).fetch(tx.connection()?).map_ok(DbRow::Postgres))
                }
            };
            while let Some(row) = rows.try_next().await? {
                visit(&row)?;
                // Buffered rows arrive without waiting, which would keep other tasks off this thread.
                tokio::task::consume_budget().await;
            }
            Ok(())
        }))
    }
    pub fn commit(self) -> DbFuture<'static, ()> {
        let span = self.start_span("COMMIT");
        let call = self.limit().apply(Box::pin(async move {
            match self {
                DbTransaction::Sqlite(tx) => tx.commit().await?,
                DbTransaction::Postgres(tx) => tx.commit().await?,
            }
            Ok(())
        }));
        with_span(span, call)
    }
}

async fn begin_on_sqlite(writer: &SqlitePool) -> Result<Transaction<'static, Sqlite>, sqlx::Error> {
    match writer.begin_with("BEGIN IMMEDIATE").await {
        // On a full disk SQLite rolls back by itself. sqlx misses that, and refuses all further transactions on the
        // connection.
        Err(sqlx::Error::InvalidSavePointStatement) => {
            writer.acquire().await?.close().await?;
            writer.begin_with("BEGIN IMMEDIATE").await
        }
        begun => begun,
    }
}

/// Begins a transaction in a task of its own, so that the caller may be canceled.
///
/// If sqlx's future is dropped while it waits for the server, the connection returns to the pool inside the
/// transaction. Later statements on it would report success and never be committed.
async fn begin_on_postgres(
    pool: &PgPool,
    statement: &'static str,
    limit: CallLimit,
) -> Result<Transaction<'static, Postgres>, DbError> {
    let pool = pool.clone();
    let begun = tokio::spawn(async move { pool.begin_with(statement).await });
    limit.apply(Box::pin(async move { Ok(begun.await.unwrap_or(Err(sqlx::Error::PoolClosed))?) })).await
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    #[tokio::test]
    async fn sqlite_accepts_transactions_after_it_has_rolled_one_back_by_itself() {
        let dir = tempfile::tempdir().unwrap();
        let db = ManagerDb::open(&crate::DatabaseUrl::Sqlite(dir.path().join("manager.db"))).await.unwrap();
        let mut tx = db.begin().await.unwrap();
        // A full disk has the same effect.
        tx.run(sql("ROLLBACK")).await.unwrap();
        drop(tx);
        db.begin().await.unwrap().commit().await.unwrap();
        db.close().await;
    }

    #[tokio::test]
    #[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
    async fn canceled_begin_leaves_no_open_transaction_in_the_pool() {
        let mut postgres = dev_testkit::TestPostgres::start().unwrap();
        let url = postgres.database().unwrap();
        // With one connection, each statement uses the one that the canceled call had.
        let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&url).await.unwrap();
        let opened = ManagerDb::open(&url.parse().unwrap()).await.unwrap();
        let db = ManagerDb {
            pool: base_opaque::Opaque::new(DbPool::Postgres(PostgresPool::new(pool, &url))),
            ..opened
        };
        db.run(sql("CREATE TABLE t (n BIGINT)")).await.unwrap();
        // Cancel at each point where the future waits.
        for polls in 1..8 {
            let mut snapshot = db.snapshot();
            let mut remaining = polls;
            std::future::poll_fn(|context| {
                remaining -= 1;
                let is_done = snapshot.as_mut().poll(context).is_ready();
                if is_done || remaining == 0 { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            drop(snapshot);
            db.run(sql("INSERT INTO t VALUES (1)")).await.unwrap();
        }
    }
}
