//! Follows a manager's stream of the link table, saves the table, and confirms the updates.
//!
//! A manager ends its stream when it loses the database, and otherwise sends a message every few seconds. The edge
//! then tries the next manager, and keeps its table in the meantime.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base_net::tasks::TaskGroup;
use fleet_model::HostPort;
use fleet_rpc::links_client::LinksClient;
use fleet_rpc::{ConfirmLinksRequest, WatchLinksRequest};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::table::{self, TableWriter};
use crate::{EdgeState, SharedState};

/// A manager sends a message every 2 s, and may take 5 s for the first.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(7);

/// Delay after every manager has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Time limit for one manager's response. Redeeming a code takes up to 3 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Confirmations that wait for the disk. Later ones are dropped, so that a stalled disk delays no revocation.
const MAX_PENDING_CONFIRMATIONS: usize = 1024;

pub(crate) type Client = LinksClient<Channel>;

/// Calls the followed manager, and then each other one until a call succeeds or is denied.
pub(crate) async fn call<T, F>(state: &EdgeState, send: impl Fn(Client) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let followed = state.followed_manager.lock().clone();
    let mut channels = state.fleet.manager_channels();
    channels.sort_by_key(|(address, _)| Some(address) != followed.as_ref());

    let mut failure = Status::unavailable("no manager is known");
    for (_, channel) in channels {
        match within(CALL_TIMEOUT, send(LinksClient::new(channel))).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) if status.code() == Code::PermissionDenied => return Err(status),
            Err(status) => failure = status,
        }
    }
    Err(failure)
}

async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
    }
}

/// Keeps the table in sync with a manager, and the file at `path` with the table. Cancels `synced` once a whole table
/// has arrived or every manager has failed. Never returns.
pub(crate) async fn follow(
    state: SharedState,
    writer: TableWriter,
    path: PathBuf,
    synced: CancellationToken,
    tasks: TaskGroup,
) {
    let (applied, confirmations) = mpsc::channel(MAX_PENDING_CONFIRMATIONS);
    let is_unsaved = AtomicBool::new(false);
    let follower = Follower { state: &state, writer, applied, is_unsaved: &is_unsaved, synced };
    tokio::join!(follower.run(), keep_saved(&state, &path, &is_unsaved, confirmations, &tasks));
}

struct Follower<'a> {
    state: &'a EdgeState,
    writer: TableWriter,
    /// Gets the `confirm` value of each applied update, or an empty one for a change without it.
    applied: mpsc::Sender<String>,
    is_unsaved: &'a AtomicBool,
    synced: CancellationToken,
}

impl Follower<'_> {
    async fn run(mut self) {
        let mut is_first_failure = true;
        loop {
            for (manager, channel) in self.state.fleet.manager_channels() {
                let Err(status) = self.receive(&manager, channel).await;
                let was_following = self.state.followed_manager.lock().take().is_some();
                let error = base_error::chain(&status).to_string();
                match std::mem::take(&mut is_first_failure) || was_following {
                    true => tracing::warn!(%manager, error, "failed to get links; keeping the current table"),
                    false => tracing::debug!(%manager, error, "failed to get links; will retry"),
                }
            }
            self.synced.cancel();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Applies one stream until it fails.
    async fn receive(&mut self, manager: &HostPort, channel: Channel) -> Result<!, Status> {
        let mut client =
            LinksClient::new(channel).max_decoding_message_size(fleet_rpc::MAX_LINK_UPDATE_BYTES);
        let mut updates =
            within(SILENCE_TIMEOUT, client.watch_links(WatchLinksRequest {})).await?.into_inner();

        // The clusters that the stream has named, until its table is complete.
        let mut named = Some(HashSet::new());
        while let Some(mut update) = within(SILENCE_TIMEOUT, updates.message()).await? {
            if let Some(named) = &mut named {
                named.extend(update.clusters.iter().map(|cluster| cluster.cluster_id.clone()));
            }
            let keep = named.take_if(|_| update.complete);
            let confirm = std::mem::take(&mut update.confirm);
            let has_changed = self.writer.apply(update, keep.as_ref());

            self.is_unsaved.fetch_or(has_changed, Ordering::SeqCst);
            if has_changed || !confirm.is_empty() {
                let _ = self.applied.try_send(confirm);
            }
            if keep.is_some() {
                tracing::info!(%manager, "received the link table");
                *self.state.followed_manager.lock() = Some(manager.clone());
                self.synced.cancel();
            }
        }
        Err(Status::unavailable("the manager closed the stream"))
    }
}

/// Confirms each update once a restart can no longer undo it.
async fn keep_saved(
    state: &SharedState,
    path: &Path,
    is_unsaved: &AtomicBool,
    mut confirmations: mpsc::Receiver<String>,
    tasks: &TaskGroup,
) {
    let mut batch = Vec::new();
    while confirmations.recv_many(&mut batch, MAX_PENDING_CONFIRMATIONS).await > 0 {
        let started = Instant::now();
        if is_unsaved.swap(false, Ordering::SeqCst)
            && let Err(error) = save(state, path).await
        {
            tracing::warn!(
                error = %base_error::chain(&error),
                file = %path.display(),
                "failed to save the link table"
            );
            is_unsaved.store(true, Ordering::SeqCst);

            // The older table would bring revoked sessions back. Removing it works on a full disk too.
            if tokio::fs::remove_file(path).await.is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
            {
                batch.clear();
            }
        }

        for value in batch.drain(..).filter(|value| !value.is_empty()) {
            tasks.spawn(confirm(state.clone(), value));
        }
        // However often the table changes, the disk is idle half of the time.
        tokio::time::sleep(started.elapsed()).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "it saves the links of all clusters")]
async fn save(state: &EdgeState, path: &Path) -> io::Result<()> {
    let table = state.table.load_full();
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || table::file::save(&path, &table)).await?
}

async fn confirm(state: SharedState, value: String) {
    let request = ConfirmLinksRequest { confirm: value };
    let send = move |mut client: Client| {
        let request = request.clone();
        async move { client.confirm_links(request).await }
    };
    if let Err(status) = call(&state, send).await {
        tracing::debug!(error = %base_error::chain(&status), "failed to confirm an update of the link table");
    }
}
