//! Links in the manager: who may create and open them, their sharing with guests, and their sessions.
//!
//! Start reading at [`rights`], which decides everything about a caller. [`links`] changes links, [`sessions`] lets
//! people and scripts in, and [`routes`] derives from the stored rows what edges may serve, and to whom.
//!
//! Not here: sending that to the edges (`manager-edges`), SQL (`manager-db`), and the routes of the REST API
//! (`manager-http`).

pub mod links;
pub mod listing;
pub mod policy;
pub mod rights;
pub mod routes;
pub mod sessions;
mod sharing;
pub mod status;

use manager_core::problem::ApiError;

/// The error for a link that does not exist, or that is hidden from the caller.
pub const NOT_FOUND: ApiError = ApiError::NotFound("link");
