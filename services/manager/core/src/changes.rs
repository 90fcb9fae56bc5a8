//! Notifies an organization's event streams that they should reread the database.
//!
//! A notification does not describe the change; each stream compares the rows with its sent objects. Changes to
//! rows arrive through `changefeed`, whichever manager made them, and changes to the status of cells through
//! `observe`.

use std::collections::HashMap;

use base_ids::OrgId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub struct ChangeNotifier {
    /// Makes `changefeed` poll now.
    pub hint: Notify,
    streams: Mutex<HashMap<OrgId, watch::Sender<()>>>,
}

impl ChangeNotifier {
    /// Signals that this manager has changed rows. Without it, the change takes effect up to half a second later.
    pub fn notify(&self) {
        self.hint.notify_one();
    }

    pub fn subscribe(&self, organization: OrgId) -> watch::Receiver<()> {
        let mut streams = self.streams.lock();
        streams.retain(|_, sender| sender.receiver_count() > 0);
        streams.entry(organization).or_default().subscribe()
    }

    pub fn wake_streams(&self, organizations: impl IntoIterator<Item = OrgId>) {
        let streams = self.streams.lock();
        let senders = organizations.into_iter().filter_map(|organization| streams.get(&organization));
        senders.for_each(|sender| sender.send_replace(()));
    }

    pub fn wake_all_streams(&self) {
        self.streams.lock().values().for_each(|sender| sender.send_replace(()));
    }
}
