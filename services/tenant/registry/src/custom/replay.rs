//! Lets field tracking, which does no I/O, use conversion webhooks. Start at [`Registry::with_conversions`].
//!
//! A manager's fields are recorded in the version that it wrote, so tracking converts the object to each such version.
//! When it needs a conversion that is not known yet, its result is discarded, the webhook is called, and it runs again.
//! It needs a few conversions for each version, and limits the number of versions.

use api_machinery::{Document, Status};
use parking_lot::Mutex;
use tenant_request_budget::{estimate, reserve_to_write};

use crate::registry::Registry;
use crate::resource::ResourceHandle;

/// The webhook conversions of one write.
#[derive(Default)]
pub(crate) struct WebhookConversions(Mutex<ConversionLog>);

#[derive(Default)]
struct ConversionLog {
    /// Each input with its result.
    known: Vec<(Document, Document)>,
    /// The first conversion that the current run has lacked. Later ones may be a consequence of that.
    missing: Option<(Document, ResourceHandle)>,
}

impl WebhookConversions {
    /// Returns `object` in the version of `target`. `None` means that the current run will be repeated.
    pub(crate) fn get(&self, object: &Document, target: &ResourceHandle) -> Option<Document> {
        let mut log = self.0.lock();
        let version = target.gvk.api_version();
        let known =
            log.known.iter().find(|(input, output)| output.api_version() == version && input == object);
        if let Some((_, output)) = known {
            return Some(output.clone());
        }

        log.missing.get_or_insert_with(|| (object.clone(), target.clone()));
        None
    }
}

impl Registry {
    /// Runs `work` until it finds all that it needs in `conversions`. Each run must ask for the same conversions.
    ///
    /// # Errors
    /// The error of the last run, or 500 if a webhook fails.
    pub(crate) async fn with_conversions(
        &self,
        conversions: &WebhookConversions,
        work: &mut (dyn FnMut() -> Result<Document, Status> + Send),
    ) -> Result<Document, Status> {
        let mut known_bytes = 0;
        loop {
            let result = work();
            let mut log = std::mem::take(&mut *conversions.0.lock());
            let Some((input, target)) = log.missing.take() else { return result };
            drop(result);

            let output = Box::pin(self.convert_partial_object(&input, &target)).await?;
            known_bytes += estimate::map_bytes(&input.0) + estimate::map_bytes(&output.0);
            reserve_to_write(known_bytes).await;

            log.known.push((input, output));
            *conversions.0.lock() = log;
        }
    }

    /// Converts an object from which an apply may have pruned even the metadata, which a webhook must return.
    async fn convert_partial_object(
        &self,
        object: &Document,
        target: &ResourceHandle,
    ) -> Result<Document, Status> {
        let mut input = object.clone();
        input.metadata_mut();

        let mut output = self.convert_custom(target.custom().ok_or_else(Status::no_route)?, input).await?;
        if object.metadata().is_none() {
            output.remove("metadata");
        }
        Ok(output)
    }
}
