//! Golden authorization matrices: the response of every route of a server to every kind of caller.
//!
//! A test fills a [`Matrix`], compares it with a checked-in file, and asserts the rules that must hold whatever
//! that file says. [`TlsServer`] sends the requests, and [`grpc`] has the methods and callers of the fleet.
//!
//! Not here: the matrices themselves, which are in the tests of each server.

mod client;
pub mod grpc;

pub use client::{Caller, TlsServer};

/// The outcome of a request whose connection the server closed without a response.
pub const TLS_REFUSED: &str = "tls";

/// The outcomes of requests that were not authenticated or not authorized.
const REFUSALS: [&str; 5] = [TLS_REFUSED, "401", "403", "unauthenticated", "denied"];

/// A table with a row for each route and a column for each caller.
#[derive(Debug)]
pub struct Matrix {
    callers: Vec<&'static str>,
    rows: Vec<(String, Vec<String>)>,
}

impl Matrix {
    pub fn new(callers: impl IntoIterator<Item = &'static str>) -> Matrix {
        Matrix { callers: callers.into_iter().collect(), rows: Vec::new() }
    }

    /// Adds a row. `outcomes` are in the order of the callers.
    pub fn push(&mut self, route: impl Into<String>, outcomes: Vec<String>) {
        assert_eq!(outcomes.len(), self.callers.len(), "each caller needs an outcome");
        self.rows.push((route.into(), outcomes));
    }

    /// Returns the routes whose outcome for `caller` satisfies `predicate`. Panics if there is no such caller.
    pub fn routes_where(&self, caller: &str, predicate: impl Fn(&str) -> bool) -> Vec<&str> {
        let column =
            self.callers.iter().position(|name| *name == caller).expect("the matrix has this caller");
        let rows = self.rows.iter().filter(|(_, outcomes)| predicate(&outcomes[column]));
        rows.map(|(route, _)| route.as_str()).collect()
    }

    /// Returns the routes on which `caller` passed authentication and authorization, even if the handler failed.
    pub fn admitted(&self, caller: &str) -> Vec<&str> {
        self.routes_where(caller, |outcome| !REFUSALS.contains(&outcome))
    }

    /// Asserts that `caller` is admitted only to routes that satisfy `is_allowed`.
    #[track_caller]
    pub fn assert_admits_only(&self, caller: &str, is_allowed: impl Fn(&str) -> bool) {
        let mut routes = self.admitted(caller);
        routes.retain(|route| !is_allowed(route));
        assert!(routes.is_empty(), "{caller} must not be admitted to {routes:#?}");
    }

    /// Asserts that `legend` and the table are the contents of `file`, which is relative to the test's package.
    /// With `EXPECTORATE=overwrite`, writes the file instead.
    ///
    /// The column widths, in characters, are fixed so that a new row does not change the others.
    #[track_caller]
    pub fn assert_golden(&self, file: &str, legend: &str, route_width: usize, outcome_width: usize) {
        let pad = |text: &str, width: usize| format!("{:<width$}", format!("{text} "));
        let header: Vec<String> = self.callers.iter().map(ToString::to_string).collect();
        let mut actual = legend.to_owned();
        for (route, outcomes) in [(String::new(), header)].iter().chain(&self.rows) {
            let mut line = pad(route, route_width);
            line.extend(outcomes.iter().map(|outcome| pad(outcome, outcome_width)));
            actual.push_str(line.trim_end());
            actual.push('\n');
        }
        expectorate::assert_contents(file, &actual);
    }
}
