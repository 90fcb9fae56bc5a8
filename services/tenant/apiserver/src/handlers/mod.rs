//! Handlers for requests that the pipeline has authenticated and authorized.
//!
//! There are two entry points. `resources` serves resource URLs and delegates to `watch`, `reviews`,
//! `component_status` and `resource_metrics`. `non_resource` serves all other URLs and delegates to `discovery`,
//! `openapi`, `health` and `scrape`.
//!
//! Not here: requests that another server handles (`proxy`, `aggregation`).

mod component_status;
pub mod discovery;
pub mod health;
pub mod non_resource;
pub mod openapi;
pub mod resource_metrics;
pub mod resources;
mod reviews;
mod scrape;
pub(crate) mod watch;
mod zpages;
