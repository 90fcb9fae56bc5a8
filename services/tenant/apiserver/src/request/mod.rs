//! The parsed form of a request, shared by the pipeline and the handlers.
//!
//! `info` derives the verb and the resource from the URL. `query` parses the query string, and `options`
//! validates it for each verb. `context` combines them with the authenticated user into the `ApiRequest` that
//! handlers receive. `credential_watch` ends a long-running request together with its credential, and
//! `freshness` keeps a replica from authorizing a request by an outdated state.
//!
//! Not here: decoding the body (`codec`).

pub mod budget;
pub mod context;
mod credential_watch;
pub mod freshness;
pub mod info;
pub mod options;
pub mod query;
