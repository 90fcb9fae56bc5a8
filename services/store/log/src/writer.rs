//! The one thread that writes.
//!
//! It takes a batch of what is queued (`queue`), writes it in one piece, syncs, tells the index where
//! everything went, and calls those who wait. Between batches it frees old segments and keeps a spare one.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::files::Files;
use crate::frame::{self, GroupId, Header, Kind};
use crate::index::{Live, Place, Position, Settled};
use crate::log::{Done, Draft, Shared, State, Work, read_entry};
use crate::queue::BATCH_BYTES;
use crate::recover::Tail;
use crate::segment::{self, Segment, Spare};
use crate::watermark::{Watermark, WatermarkFile};
use crate::{Failure, LogError};

/// From one batch to the next, at least, while several groups write. A quick disk would otherwise sync for nearly
/// every tenant by itself; this way a cell syncs a thousand times a second however many there are.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// Between two looks for room on a full disk, and between lazy syncs.
const RETRY: Duration = Duration::from_millis(200);
const LAZY_SYNC: Duration = Duration::from_secs(1);
/// Segments kept however little of them is of use; freeing them would cost more than it gives.
const SEGMENTS_ALLOWED: u64 = 4;
const END_SIZE: usize = frame::size_of(0);

pub(crate) struct Writer {
    shared: Arc<Shared>,
    files: Arc<dyn Files>,
    watermark: WatermarkFile,
    active: Option<Active>,
    spare: Option<Spare>,
    /// Whether a file is put aside to become the next spare.
    free: bool,
    /// Turned off when a live record proved unreadable: freeing its segment would make that final.
    collecting: bool,
    next_number: u32,
    next_batch: u64,
    buffer: Vec<u8>,
    /// Frames in the buffer.
    frames: u64,
    lazy_since: Option<Instant>,
    /// When the last batch was taken.
    batch_at: Instant,
}

struct Active {
    segment: Arc<Segment>,
    offset: u32,
}

/// Records of the batch in hand, in the order of their frames: which, and where in the segment.
type Written = Vec<(GroupId, Settled, Place, u32)>;

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        files: Arc<dyn Files>,
        tail: Option<Tail>,
    ) -> Result<Writer, LogError> {
        let names = files.list().map_err(|error| LogError::io("list", files.path(""), error))?;
        for name in names.iter().filter(|name| segment::is_leftover(name)) {
            files.remove(name).map_err(|error| LogError::io("remove", files.path(name), error))?;
        }
        let mut writer = Writer {
            shared,
            watermark: WatermarkFile::open(&*files),
            files,
            active: None,
            spare: None,
            free: false,
            collecting: true,
            frames: 0,
            next_number: 1,
            next_batch: 1,
            buffer: Vec::new(),
            lazy_since: None,
            batch_at: Instant::now(),
        };
        if let Some(tail) = tail {
            make_durable(&*writer.files, &tail)
                .map_err(|error| LogError::io("sync", &tail.segment.path, error))?;
            writer.watermark.raise(&tail.segment, tail.offset);
            writer.next_number = tail.segment.number + 1;
            writer.next_batch = tail.next_batch;
            if !tail.sealed {
                writer.active = Some(Active { segment: tail.segment, offset: tail.offset });
            }
        } else if Watermark::read(&*writer.files).is_some() {
            writer
                .watermark
                .clear()
                .map_err(|error| LogError::io("initialize", writer.files.path(""), error))?;
        }
        if writer.active.is_none() {
            writer.find_spare();
            writer.try_advance()?;
        }
        writer.find_spare();
        Ok(writer)
    }

    pub(crate) async fn run(mut self) {
        while let Some(batch) = self.next_batch().await {
            // Whoever waited has been told, and the log is marked as failed.
            if self.write_batch(batch).await.is_err() || self.collect().await.is_err() {
                break;
            }
            self.find_spare();
        }
        self.watermark.sync();
        // Whoever is still in the queue came too late.
        let mut state = self.shared.state.lock();
        state.closing = true;
        let failed = state.failed.clone();
        let queue = state.queue.take_all();
        drop(state);
        for done in queue.into_iter().flatten().filter_map(|work| work.done) {
            done(Err(failed.clone().map_or(LogError::Closed, LogError::Failed)));
        }
    }

    /// Waits for work; `None` when the log is closing and everything is written.
    async fn next_batch(&mut self) -> Option<Vec<Work>> {
        loop {
            let timeout = match self.due_batch() {
                ControlFlow::Break(batch) => return batch,
                ControlFlow::Continue(timeout) => timeout,
            };
            if !self.shared.pace.wait(timeout).await && self.shared.state.lock().short_of_space {
                // An empty one, for the sake of what follows every batch: freeing segments, looking for room.
                return Some(Vec::new());
            }
        }
    }

    /// What [`Writer::next_batch`] returns, or how long it may wait before it looks again.
    fn due_batch(&mut self) -> ControlFlow<Option<Vec<Work>>, Duration> {
        let mut state = self.shared.state.lock();
        if state.queue.is_empty() {
            self.lazy_since = None;
            if state.closing {
                return ControlFlow::Break(None);
            }
            return ControlFlow::Continue(if state.short_of_space { RETRY } else { Duration::MAX });
        }
        let now = Instant::now();
        let mut due = if state.urgent { now } else { *self.lazy_since.get_or_insert(now) + LAZY_SYNC };
        if state.queue.expects_more() {
            due = due.max(self.batch_at + BATCH_INTERVAL);
        }
        if now < due && !state.closing {
            return ControlFlow::Continue(due - now);
        }
        (self.batch_at, self.lazy_since) = (now, None);
        ControlFlow::Break(Some(take_batch(&mut state)))
    }

    async fn write_batch(&mut self, batch: Vec<Work>) -> Result<(), Arc<Failure>> {
        let mut waiting: Vec<Done> = Vec::with_capacity(batch.len());
        let mut drafts = Vec::with_capacity(batch.len());
        for work in batch {
            drafts.extend(work.drafts);
            waiting.extend(work.done);
        }
        let outcome = self.write_drafts(drafts).await;
        for done in waiting {
            done(outcome.clone().map_err(LogError::Failed));
        }
        outcome
    }

    /// One after the other; those behind one that fails hear of that failure.
    async fn write_batches(&mut self, batches: Vec<Vec<Work>>) -> Result<(), Arc<Failure>> {
        let mut batches = batches.into_iter();
        while let Some(batch) = batches.next() {
            if let Err(failure) = self.write_batch(batch).await {
                for done in batches.flatten().filter_map(|work| work.done) {
                    done(Err(LogError::Failed(failure.clone())));
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    async fn write_drafts(&mut self, drafts: Vec<Draft>) -> Result<(), Arc<Failure>> {
        let mut written: Written = Vec::with_capacity(drafts.len());
        for draft in drafts {
            let size = frame::size_of(draft.body.len());
            let room = match &self.active {
                Some(active) => {
                    let used = active.offset as usize + self.buffer.len();
                    (self.shared.config.segment_bytes as usize).saturating_sub(used + END_SIZE)
                }
                None => 0,
            };
            if size > room {
                self.seal(&mut written).await?;
            } else if self.buffer.len() >= BATCH_BYTES {
                self.flush(&mut written).await?;
            }
            let offset = self.push(draft.kind, draft.group, draft.term, draft.index, &draft.body);
            if let Some((what, was)) = draft.record {
                written.push((draft.group, what, was, offset));
            }
        }
        self.flush(&mut written).await
    }

    /// Appends a frame to the buffer; returns where in the active segment it will be.
    fn push(&mut self, kind: Kind, group: GroupId, term: u64, index: u64, body: &[u8]) -> u32 {
        let active = self.active.as_ref().expect("rotation leaves an active segment");
        let offset = active.offset + self.buffer.len() as u32;
        let header = Header { kind, group, term, index, batch: self.next_batch, batch_start: active.offset };
        frame::write(&mut self.buffer, active.segment.seed, &header, body);
        self.frames += 1;
        offset
    }

    /// Writes the buffer, syncs, and settles the records in it.
    async fn flush(&mut self, written: &mut Written) -> Result<(), Arc<Failure>> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let active = self.active.as_mut().expect("buffered frames imply an active segment");
        let shared = self.shared.clone();
        let failure = |source| fail(&shared, active.segment.path.clone(), active.offset, source);
        loop {
            match active.segment.file.write_at(u64::from(active.offset), &self.buffer) {
                Ok(()) => break,
                // Some file systems find room only now. Nothing is synced, so the same write may be tried
                // again; those who wait, wait.
                Err(error) if is_full(&error) && !self.shared.state.lock().closing => {
                    self.shared.state.lock().short_of_space = true;
                    self.shared.pace.sleep(RETRY).await;
                }
                Err(error) => return Err(failure(error)),
            }
        }
        self.shared.pace.before_sync().await;
        active.segment.file.sync().map_err(failure)?;
        self.watermark.raise(&active.segment, active.offset + self.buffer.len() as u32);
        let mut state = self.shared.state.lock();
        state.stats.syncs += 1;
        state.stats.frames += std::mem::take(&mut self.frames);
        state.stats.bytes += self.buffer.len() as u64;
        for (group, what, was, offset) in written.drain(..) {
            state.index.settle(group, what, was, &active.segment, offset);
        }
        drop(state);
        active.offset += self.buffer.len() as u32;
        self.next_batch += 1;
        self.buffer.clear();
        // One huge batch must not keep its memory for good.
        self.buffer.shrink_to(BATCH_BYTES / 4);
        Ok(())
    }

    /// Ends the active segment, durably, and goes on in the next.
    async fn seal(&mut self, written: &mut Written) -> Result<(), Arc<Failure>> {
        if self.active.is_some() {
            self.push(Kind::End, GroupId([0; 16]), 0, 0, &[]);
            self.flush(written).await?;
            self.active = None;
        }
        loop {
            self.find_spare();
            match self.try_advance() {
                Ok(()) if self.active.is_some() => return Ok(()),
                Ok(()) => {}
                Err(error) => {
                    let path = self.files.path(&segment::name(self.next_number));
                    return Err(fail(&self.shared, path, 0, error.into_io()));
                }
            }
            // Even the reserve is used up. Nothing can be acknowledged until there is room.
            if self.shared.state.lock().closing {
                let path = self.files.path(&segment::name(self.next_number));
                return Err(fail(&self.shared, path, 0, io::ErrorKind::StorageFull.into()));
            }
            self.shared.pace.sleep(RETRY).await;
        }
    }

    /// Makes the spare the active segment, if there is one.
    fn try_advance(&mut self) -> Result<(), LogError> {
        let Some(spare) = self.spare.take() else { return Ok(()) };
        let segment = spare.take_into_use(&*self.files).map_err(|error| {
            LogError::io("activate", self.files.path(&segment::name(self.next_number)), error)
        })?;
        let segment = Arc::new(segment);
        self.next_number += 1;
        self.shared.state.lock().index.segments.insert(segment.number, segment.clone());
        self.active = Some(Active { segment, offset: segment::HEADER as u32 });
        Ok(())
    }

    /// Sets the reserve and the next segment aside, so that running out of disk is known before it hurts.
    fn find_spare(&mut self) {
        let found = self.set_aside();
        let size = u64::from(self.shared.config.segment_bytes);
        let left = self.active.as_ref().map_or(0, |active| size.saturating_sub(active.offset.into()));
        let mut state = self.shared.state.lock();
        state.room_bytes = left + if self.spare.is_some() { size } else { 0 };
        match (std::mem::replace(&mut state.short_of_space, found.is_err()), found) {
            (false, Err(error)) => {
                tracing::warn!(%error, "failed to allocate another log segment; rejecting writes that add data")
            }
            (true, Ok(())) => tracing::info!("disk space for the log is available again"),
            (false, Ok(())) | (true, Err(_)) => {}
        }
    }

    fn set_aside(&mut self) -> io::Result<()> {
        let reserve = &self.shared.reserve;
        let allocating = reserve.try_allocate().ok_or(io::ErrorKind::StorageFull)?;
        // The reserve comes before the spare, and a segment to write to before both.
        if reserve.bytes() == 0 && self.active.is_some() {
            reserve.refill(&allocating);
        }
        if self.spare.is_none() {
            let size = u64::from(self.shared.config.segment_bytes);
            let salt = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), self.next_number);
            let recycle = std::mem::take(&mut self.free);
            self.spare = Some(Spare::prepare(&*self.files, self.next_number, salt, size, recycle)?);
            reserve.refill(&allocating);
        }
        if reserve.bytes() > 0 && Arc::strong_count(&self.shared.shortages) == 1 {
            return Ok(());
        }
        // There is a spare, so a segment kept for the one after it is room that others need more.
        if std::mem::take(&mut self.free) {
            segment::give_back(&*self.files)?;
        }
        Err(io::ErrorKind::StorageFull.into())
    }

    /// Frees oldest segments while the log is much bigger than what is of use in it; on a full disk, while it is
    /// bigger at all.
    async fn collect(&mut self) -> Result<(), Arc<Failure>> {
        loop {
            let (oldest, drafts, batches) = {
                let mut state = self.shared.state.lock();
                let Some(oldest) = self.worth_freeing(&state).filter(|_| self.collecting) else {
                    return Ok(());
                };
                let live = state.index.live_in(oldest.number);
                // What is queued goes first: a purge in it made records useless, and must be on the disk
                // before the file that holds them goes.
                state.urgent = false;
                (oldest, live, state.queue.take_all())
            };
            let mut copies = Vec::with_capacity(drafts.len());
            for live in drafts {
                match self.copy(&oldest, live) {
                    Ok(copy) => copies.extend(copy),
                    Err(error) => {
                        tracing::error!(%error, "failed to read a live record; old segments will no longer be freed");
                        self.collecting = false;
                    }
                }
            }
            self.write_batches(batches).await?;
            let still_fits = {
                let state = self.shared.state.lock();
                !state.short_of_space || self.worth_freeing(&state).is_some()
            };
            // Copies that no longer fit would wait for a spare, and everybody behind them.
            if !self.collecting || !still_fits {
                return Ok(());
            }
            let copied: usize = copies.iter().map(|draft| frame::size_of(draft.body.len())).sum();
            self.write_drafts(copies).await?;
            let mut state = self.shared.state.lock();
            state.stats.copied_bytes += copied as u64;
            state.index.segments.remove(&oldest.number);
            drop(state);
            self.release(oldest.number);
        }
    }

    fn worth_freeing(&self, state: &State) -> Option<Arc<Segment>> {
        let active = self.active.as_ref()?;
        let oldest =
            state.index.segments.values().next().filter(|segment| segment.number != active.segment.number)?;
        let size = u64::from(self.shared.config.segment_bytes);
        let total = state.index.segments.len() as u64 * size;
        let live = oldest.live_bytes.load(Ordering::Relaxed);
        // Without a spare, what is copied has to fit behind what is there, and to leave room for deletes.
        let (allowed, fits) = match state.short_of_space {
            true => (0, live <= size.saturating_sub(u64::from(active.offset)) / 4),
            false => (SEGMENTS_ALLOWED, true),
        };
        let bloated = total > 2 * state.index.live_bytes() + allowed * size;
        (live == 0 || (bloated && fits)).then(|| oldest.clone())
    }

    /// The draft that writes a record again. `None` for one whose bytes are of no use any more.
    fn copy(&self, from: &Segment, live: Live) -> Result<Option<Draft>, LogError> {
        let Place::Disk { offset, .. } = live.slot.place else { return Ok(None) };
        let (kind, body) = match live.what {
            Settled::Entry(index) => {
                let position = Position { term: live.slot.term, index };
                (Kind::Entry, read_entry(from, offset, live.group, position)?)
            }
            Settled::Note(_) => (Kind::Note, live.value.unwrap_or_default()),
            Settled::Purge => (Kind::Purge, Bytes::new()),
        };
        Ok(Some(Draft {
            kind,
            group: live.group,
            term: live.slot.term,
            index: live.index,
            body,
            record: Some((live.what, live.slot.place)),
        }))
    }

    fn release(&mut self, number: u32) {
        let released = if self.free {
            self.files.remove(&segment::name(number)).and_then(|()| self.files.sync_directory())
        } else {
            segment::put_aside(&*self.files, number).map(|()| self.free = true)
        };
        if let Err(error) = released {
            // It is read again at the next open, to no effect; but a younger one must not go before it.
            self.collecting = false;
            let path = self.files.path(&segment::name(number));
            tracing::error!(%error, path = %path.display(), "failed to free a log segment; old segments will no longer be freed");
        }
    }
}

/// The last batch, and its segment's name, may be in the page cache alone, and from now on they count. Syncing is not
/// enough: after a failed fsync Linux keeps the pages readable and marks them clean, so they are written again.
fn make_durable(files: &dyn Files, tail: &Tail) -> io::Result<()> {
    let (file, start) = (&tail.segment.file, u64::from(tail.batch_start));
    let mut batch = vec![0; tail.offset.saturating_sub(tail.batch_start) as usize];
    let read = file.read_at(start, &mut batch)?;
    match file.write_at(start, &batch[..read]) {
        // A full file system that copies on write must not keep the cell from serving reads.
        Err(error) if is_full(&error) => {}
        written => written?,
    }
    file.sync()?;
    files.sync_directory()
}

/// Marks the log as failed, before anybody hears of it, so that whoever asks next gets the same answer.
pub(crate) fn fail(shared: &Shared, path: PathBuf, offset: u32, source: io::Error) -> Arc<Failure> {
    tracing::error!(
        path = %path.display(), offset, error = %source,
        "the log has failed; nothing of this batch was acknowledged and nothing more will be written"
    );
    let failure = Arc::new(Failure { path, offset: u64::from(offset), source });
    let mut state = shared.state.lock();
    state.closing = true;
    state.failed = Some(failure.clone());
    drop(state);
    shared.failure.send_replace(Some(failure.clone()));
    failure
}

fn take_batch(state: &mut State) -> Vec<Work> {
    let batch = state.queue.take_batch();
    // What stays behind may be urgent; treating it so costs one sync at most.
    state.urgent = !state.queue.is_empty();
    batch
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
