//! Notifies event streams that they should reread the database.
//!
//! All organizations share one counter. Streams belong to open console pages, and a needless wake-up costs
//! only three short reads. A notification does not describe the change; each stream compares the rows with
//! its sent objects.
//!
//! Not here: changes made by another manager on the same database. Streams also poll for those.

use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct ChangeNotifier(watch::Sender<u64>);

impl ChangeNotifier {
    /// Signals that rows have changed.
    pub(crate) fn notify(&self) {
        self.0.send_modify(|count| *count = count.wrapping_add(1));
    }
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}
