//! Turns a scenario, which is an async function, into one test for each database.
//!
//! The tests are named `MODULE::SCENARIO::on_postgres` and `MODULE::SCENARIO::on_sqlite`. Each has a database of
//! its own, and for PostgreSQL a server of its own, so it needs no set-up and leaves nothing behind.

use dev_testkit::TestPostgres;
use futures::future::LocalBoxFuture;

use super::Harness;
use super::recovery::Site;

/// Declares the tests of scenarios that take a running manager (`&Harness`). After `with_site:`, the scenarios take a
/// source of databases (`&mut Site`) and start their managers themselves.
macro_rules! scenarios {
    (with_site: $($name:ident),* $(,)?) => {
        $(scenarios!(@tests $name, run_with_site);)*
    };
    ($($name:ident),* $(,)?) => {
        $(scenarios!(@tests $name, run_with_manager);)*
    };
    (@tests $name:ident, $run:ident) => {
        mod $name {
            use crate::tests::scenario::{Backend, $run};

            #[test]
            fn on_sqlite() {
                $run(Backend::Sqlite, |fixture| Box::pin(super::$name(fixture)));
            }

            #[test]
            #[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
            fn on_postgres() {
                $run(Backend::Postgres, |fixture| Box::pin(super::$name(fixture)));
            }
        }
    };
}

#[derive(Clone, Copy)]
pub(super) enum Backend {
    Sqlite,
    Postgres,
}

impl Backend {
    fn start(self) -> Site {
        match self {
            Backend::Sqlite => Site::new(None),
            Backend::Postgres => Site::new(Some(TestPostgres::start().unwrap())),
        }
    }
}

fn block_on(test: LocalBoxFuture<'_, ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.unwrap().block_on(test);
}

pub(super) fn run_with_manager(backend: Backend, scenario: fn(&Harness) -> LocalBoxFuture<'_, ()>) {
    let mut site = backend.start();
    let database = site.database();
    block_on(Box::pin(async {
        let harness = Harness::start(database).await;
        scenario(&harness).await;
        harness.stop().await;
    }));
}

pub(super) fn run_with_site(backend: Backend, scenario: fn(&mut Site) -> LocalBoxFuture<'_, ()>) {
    block_on(scenario(&mut backend.start()));
}
