//! Keeps a user from reading, with an old `resourceVersion`, the versions that were gone when their access began.
//!
//! Upstream serves its whole watch cache to anyone who may list now. A Secret that was deleted just before its namespace
//! was shared would then be readable for some minutes. A client that gets 410 lists again, as after a compaction.

use api_machinery::Status;
use store_mvcc::Revision;

use crate::{Registry, RequestContext};

/// Returns the Unix time in milliseconds at which a user's access to a namespace began, or `None` if the user has no
/// such limit. The namespace is empty for a read across namespaces.
pub type AccessStartLookup = Box<dyn Fn(&str, &str) -> Option<i64> + Send + Sync>;

impl Registry {
    /// Sets the source of the limits. Only the first call has an effect.
    pub fn set_access_start_lookup(&self, lookup: AccessStartLookup) {
        self.access_start.get_or_init(|| lookup);
    }

    /// Fails with `Expired` if `collection` has changed between `revision` and the start of the user's access.
    pub(crate) fn check_access_start(
        &self,
        ctx: &RequestContext,
        collection: &str,
        namespace: Option<&str>,
        revision: u64,
    ) -> Result<(), Status> {
        let lookup = self.access_start.get().filter(|_| !ctx.is_internal());
        let since_ms = lookup.and_then(|lookup| lookup(&ctx.user.name, namespace.unwrap_or_default()));
        let Some(since_ms) = since_ms else { return Ok(()) };

        // The read itself reports a revision that is compacted, or that this replica has not reached.
        let changes =
            self.group.space().watch(collection, Revision(revision)).and_then(|mut watch| watch.poll());
        if changes.is_ok_and(|batch| batch.events.first().is_some_and(|next| next.at_ms <= since_ms)) {
            return Err(Status::expired(format!(
                "too old resource version: {revision} is from before your access began"
            )));
        }
        Ok(())
    }
}
