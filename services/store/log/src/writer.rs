//! The single writer thread of the log.
//!
//! It takes a batch from the `queue`, writes it in one piece, syncs, updates the index with the new locations
//! and calls the completion callbacks. Between batches it frees old segments and prepares a spare one.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::files::FileSystem;
use crate::frame::{self, FrameHeader, FrameKind, GroupId};
use crate::index::{LiveRecord, LogPosition, RecordId, RecordLocation};
use crate::log::{DoneCallback, LogInner, LogState, PendingFrame, WriteRequest, read_entry};
use crate::queue::MAX_BATCH_BYTES;
use crate::recover::LogTail;
use crate::segment::{self, LogSegment, SpareSegment};
use crate::watermark::{SyncWatermark, WatermarkFile};
use crate::{DiskFailure, LogError};

/// A sync that takes longer counts as slow. A healthy disk needs a tenth of this at most.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// Minimum time between batches while several groups are writing. A fast disk would otherwise sync separately
/// for almost every tenant. With it, a cell syncs at most a thousand times per second for any number of
/// tenants.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// Interval between checks for free space on a full disk.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time that a write without urgency waits for a sync.
const LAZY_SYNC_DELAY: Duration = Duration::from_secs(1);
/// Number of segments that are kept even if they contain little live data. Freeing them would cost more than
/// it gains.
const SLACK_SEGMENTS: u64 = 4;
/// A segment is copied forward in this many steps at most, with the queued writes in between. With the default segment
/// size, a step takes as long as a full batch.
const COPY_STEPS_PER_SEGMENT: u32 = 8;
const END_MARKER_BYTES: usize = frame::frame_size(0);

pub(crate) struct LogWriter {
    shared: Arc<LogInner>,
    files: Arc<dyn FileSystem>,
    watermark: WatermarkFile,
    active: Option<ActiveSegment>,
    spare: Option<SpareSegment>,
    /// True if a freed segment file is kept to become the next spare.
    has_recycled_file: bool,
    /// Set to false when a live record is unreadable, because freeing its segment would make the loss
    /// permanent.
    gc_enabled: bool,
    next_segment_number: u32,
    next_batch: u64,
    buffer: Vec<u8>,
    /// Number of frames in the buffer.
    frames: u64,
    /// The start of the period at whose end writes without urgency are synced. Each batch starts one.
    lazy_since: Option<Instant>,
    /// The time at which the last batch was taken.
    last_batch_at: Instant,
}

struct ActiveSegment {
    segment: Arc<LogSegment>,
    offset: u32,
}

/// The records of the current batch in frame order: group, record, previous location and offset in the
/// segment.
type WrittenRecords = Vec<(GroupId, RecordId, RecordLocation, u32)>;

impl LogWriter {
    pub(crate) fn new(
        shared: Arc<LogInner>,
        files: Arc<dyn FileSystem>,
        tail: Option<LogTail>,
    ) -> Result<LogWriter, LogError> {
        let names = files.list().map_err(|error| LogError::io("list", files.path(""), error))?;
        for name in names.iter().filter(|name| segment::is_leftover(name)) {
            files.remove(name).map_err(|error| LogError::io("remove", files.path(name), error))?;
        }

        let mut writer = LogWriter {
            shared,
            watermark: WatermarkFile::open(&*files),
            files,
            active: None,
            spare: None,
            has_recycled_file: false,
            gc_enabled: true,
            frames: 0,
            next_segment_number: 1,
            next_batch: 1,
            buffer: Vec::new(),
            lazy_since: None,
            last_batch_at: Instant::now(),
        };

        if let Some(tail) = tail {
            make_tail_durable(&*writer.files, &tail)
                .map_err(|error| LogError::io("sync", &tail.segment.path, error))?;
            writer.watermark.raise(&tail.segment, tail.offset);
            writer.next_segment_number = tail.segment.number + 1;
            writer.next_batch = tail.next_batch;
            if !tail.sealed {
                writer.active = Some(ActiveSegment { segment: tail.segment, offset: tail.offset });
            }
        } else if SyncWatermark::read(&*writer.files).is_some() {
            writer
                .watermark
                .clear()
                .map_err(|error| LogError::io("initialize", writer.files.path(""), error))?;
        }

        if writer.active.is_none() {
            writer.ensure_spare();
            writer.activate_spare()?;
        }
        writer.ensure_spare();
        Ok(writer)
    }

    pub(crate) async fn run(mut self) {
        while let Some(batch) = self.next_batch().await {
            // On an error, the callbacks have been called and the log is marked as failed.
            if self.write_batch(batch).await.is_err() || self.collect_garbage().await.is_err() {
                break;
            }
            self.ensure_spare();
        }
        self.watermark.sync();
        // Fail all writes that are still queued.
        let mut state = self.shared.state.lock();
        state.closing = true;
        let failed = state.failed.clone();
        let queue = state.queue.take_all();
        drop(state);
        for done in queue.into_iter().flatten().filter_map(|request| request.done) {
            done(Err(failed.clone().map_or(LogError::Closed, LogError::Failed)));
        }
    }

    /// Waits for the next batch. Returns `None` when the log is closing and everything is written.
    async fn next_batch(&mut self) -> Option<Vec<WriteRequest>> {
        loop {
            let timeout = match self.due_batch() {
                ControlFlow::Break(batch) => return batch,
                ControlFlow::Continue(timeout) => timeout,
            };

            if self.take_probe_request() {
                self.watermark.rewrite();
                continue;
            }

            let is_woken = self.shared.waiter.wait(timeout).await;
            let mut state = self.shared.state.lock();
            if !is_woken && state.short_of_space {
                // Return an empty batch to trigger the steps that follow every batch: freeing segments and
                // checking for space.
                state.busy_since = Some(Instant::now());
                return Some(Vec::new());
            }
        }
    }

    /// Returns true if the writer must test the disk now. Otherwise it counts as idle from now on.
    fn take_probe_request(&self) -> bool {
        let mut state = self.shared.state.lock();
        // A queued batch is written within a second, and tests the disk as well.
        let is_requested = std::mem::take(&mut state.probe_requested) && state.queue.is_empty();
        state.busy_since = is_requested.then(Instant::now);
        is_requested
    }

    /// Pauses before another attempt on a full disk. Such a disk responds, so the pause does not count as busy.
    async fn wait_for_space(shared: &LogInner) {
        shared.state.lock().busy_since = None;
        shared.waiter.sleep(FULL_DISK_RETRY_INTERVAL).await;
        shared.state.lock().busy_since = Some(Instant::now());
    }

    /// Returns the result for [`LogWriter::next_batch`], or the time to wait before checking again.
    fn due_batch(&mut self) -> ControlFlow<Option<Vec<WriteRequest>>, Duration> {
        let mut state = self.shared.state.lock();
        let now = Instant::now();
        if state.queue.is_empty() {
            // Raft records its commit index a moment after each batch. That write need not wake this thread.
            self.lazy_since = self.lazy_since.filter(|since| now < *since + LAZY_SYNC_DELAY);
            state.is_writer_polling = self.lazy_since.is_some();
            if state.closing {
                return ControlFlow::Break(None);
            }
            let idle_time = self.lazy_since.map_or(Duration::MAX, |since| since + LAZY_SYNC_DELAY - now);
            let max_time = if state.short_of_space { FULL_DISK_RETRY_INTERVAL } else { Duration::MAX };
            return ControlFlow::Continue(idle_time.min(max_time));
        }

        state.is_writer_polling = true;
        let mut due = if state.urgent { now } else { *self.lazy_since.get_or_insert(now) + LAZY_SYNC_DELAY };
        if state.queue.expects_more() {
            due = due.max(self.last_batch_at + BATCH_INTERVAL);
        }
        if now < due && !state.closing {
            return ControlFlow::Continue(due - now);
        }
        self.last_batch_at = now;
        self.lazy_since = Some(now);
        state.busy_since = Some(now);
        ControlFlow::Break(Some(take_batch(&mut state)))
    }

    async fn write_batch(&mut self, batch: Vec<WriteRequest>) -> Result<(), Arc<DiskFailure>> {
        let mut callbacks: Vec<DoneCallback> = Vec::with_capacity(batch.len());
        let mut frames = Vec::with_capacity(batch.len());
        for request in batch {
            frames.extend(request.frames);
            callbacks.extend(request.done);
        }
        let result = self.write_frames(frames).await;
        for done in callbacks {
            done(result.clone().map_err(LogError::Failed));
        }
        result
    }

    /// Writes the batches in order. If one fails, all later ones fail with the same error.
    async fn write_batches(&mut self, batches: Vec<Vec<WriteRequest>>) -> Result<(), Arc<DiskFailure>> {
        let mut batches = batches.into_iter();
        while let Some(batch) = batches.next() {
            if let Err(failure) = self.write_batch(batch).await {
                for done in batches.flatten().filter_map(|request| request.done) {
                    done(Err(LogError::Failed(failure.clone())));
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    async fn write_frames(&mut self, frames: Vec<PendingFrame>) -> Result<(), Arc<DiskFailure>> {
        let mut written: WrittenRecords = Vec::with_capacity(frames.len());
        for pending in frames {
            let size = frame::frame_size(pending.body.len());
            let free_bytes = match &self.active {
                Some(active) => {
                    let used = active.offset as usize + self.buffer.len();
                    (self.shared.config.segment_bytes as usize).saturating_sub(used + END_MARKER_BYTES)
                }
                None => 0,
            };
            if size > free_bytes {
                self.rotate_segment(&mut written).await?;
            } else if self.buffer.len() >= MAX_BATCH_BYTES {
                self.flush(&mut written).await?;
            }
            let offset = self.push(pending.kind, pending.group, pending.term, pending.index, &pending.body);
            if let Some((record_id, old_location)) = pending.record {
                written.push((pending.group, record_id, old_location, offset));
            }
        }
        self.flush(&mut written).await
    }

    /// Appends a frame to the buffer and returns its future offset in the active segment.
    fn push(&mut self, kind: FrameKind, group: GroupId, term: u64, index: u64, body: &[u8]) -> u32 {
        let active = self.active.as_ref().expect("rotation leaves an active segment");
        let offset = active.offset + self.buffer.len() as u32;
        let header =
            FrameHeader { kind, group, term, index, batch: self.next_batch, batch_start: active.offset };
        frame::write(&mut self.buffer, active.segment.seed, &header, body);
        self.frames += 1;
        offset
    }

    /// Writes the buffer, syncs, and updates the locations of its records in the index.
    async fn flush(&mut self, written: &mut WrittenRecords) -> Result<(), Arc<DiskFailure>> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let active = self.active.as_mut().expect("buffered frames imply an active segment");
        let shared = self.shared.clone();
        let failure = |source| fail(&shared, active.segment.path.clone(), active.offset, source);
        loop {
            match active.segment.file.write_at(u64::from(active.offset), &self.buffer) {
                Ok(()) => break,
                // Some file systems allocate space only at this point. Nothing has been synced, so the same
                // write can be retried while the callers keep waiting.
                Err(error) if is_disk_full(&error) && !self.shared.state.lock().closing => {
                    self.shared.state.lock().short_of_space = true;
                    LogWriter::wait_for_space(&shared).await;
                }
                Err(error) => return Err(failure(error)),
            }
        }

        self.shared.waiter.before_sync().await;
        let sync_started = std::time::Instant::now();
        active.segment.file.sync().map_err(failure)?;
        let sync_time = sync_started.elapsed();
        self.watermark.raise(&active.segment, active.offset + self.buffer.len() as u32);

        let mut state = self.shared.state.lock();
        state.busy_since = Some(Instant::now());
        state.stats.syncs += 1;
        state.stats.sync_time += sync_time;
        state.stats.slow_syncs += u64::from(sync_time > SLOW_SYNC);
        state.stats.frames += std::mem::take(&mut self.frames);
        state.stats.bytes += self.buffer.len() as u64;
        for (group, record_id, old_location, offset) in written.drain(..) {
            state.index.mark_written(group, record_id, old_location, &active.segment, offset);
        }
        drop(state);

        active.offset += self.buffer.len() as u32;
        self.next_batch += 1;
        self.buffer.clear();
        // Do not hold on to the memory of one huge batch.
        self.buffer.shrink_to(MAX_BATCH_BYTES / 4);
        Ok(())
    }

    /// Durably ends the active segment and continues in the next one.
    async fn rotate_segment(&mut self, written: &mut WrittenRecords) -> Result<(), Arc<DiskFailure>> {
        if self.active.is_some() {
            self.push(FrameKind::End, GroupId([0; 16]), 0, 0, &[]);
            self.flush(written).await?;
            self.active = None;
        }
        loop {
            self.ensure_spare();
            match self.activate_spare() {
                Ok(()) if self.active.is_some() => return Ok(()),
                Ok(()) => {}
                Err(error) => {
                    let path = self.files.path(&segment::file_name(self.next_segment_number));
                    return Err(fail(&self.shared, path, 0, error.into_io()));
                }
            }
            // Even the reserve is used up. Nothing can be acknowledged until space is available.
            if self.shared.state.lock().closing {
                let path = self.files.path(&segment::file_name(self.next_segment_number));
                return Err(fail(&self.shared, path, 0, io::ErrorKind::StorageFull.into()));
            }
            LogWriter::wait_for_space(&self.shared).await;
        }
    }

    /// Makes the spare the active segment, if there is one.
    fn activate_spare(&mut self) -> Result<(), LogError> {
        let Some(spare) = self.spare.take() else { return Ok(()) };
        let segment = spare.activate(&*self.files).map_err(|error| {
            LogError::io("activate", self.files.path(&segment::file_name(self.next_segment_number)), error)
        })?;
        let segment = Arc::new(segment);
        self.next_segment_number += 1;
        self.shared.state.lock().index.segments.insert(segment.number, segment.clone());
        self.active = Some(ActiveSegment { segment, offset: segment::HEADER_BYTES as u32 });
        Ok(())
    }

    /// Preallocates the reserve and the next segment, so that a full disk is detected before a write fails.
    fn ensure_spare(&mut self) {
        let allocation = self.preallocate();
        let size = u64::from(self.shared.config.segment_bytes);
        let active_free_bytes =
            self.active.as_ref().map_or(0, |active| size.saturating_sub(active.offset.into()));
        let mut state = self.shared.state.lock();
        state.remaining_bytes = active_free_bytes + if self.spare.is_some() { size } else { 0 };
        match (std::mem::replace(&mut state.short_of_space, allocation.is_err()), allocation) {
            (false, Err(error)) => {
                tracing::warn!(
                    error = %base_error::chain(&error),
                    "failed to allocate another log segment; rejecting writes that add data"
                )
            }
            (true, Ok(())) => tracing::info!("disk space for the log is available again"),
            (false, Ok(())) | (true, Err(_)) => {}
        }
    }

    fn preallocate(&mut self) -> io::Result<()> {
        let reserve = &self.shared.reserve;
        let allocating = reserve.try_allocate().ok_or(io::ErrorKind::StorageFull)?;
        // Priority for disk space: the active segment, then the reserve, then the spare.
        if reserve.bytes() == 0 && self.active.is_some() {
            reserve.refill(&allocating);
        }
        if self.spare.is_none() {
            let size = u64::from(self.shared.config.segment_bytes);
            let salt =
                std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), self.next_segment_number);
            let recycle = std::mem::take(&mut self.has_recycled_file);
            self.spare =
                Some(SpareSegment::prepare(&*self.files, self.next_segment_number, salt, size, recycle)?);
            reserve.refill(&allocating);
        }
        if reserve.bytes() > 0 && Arc::strong_count(&self.shared.shortage_refs) == 1 {
            return Ok(());
        }
        // A spare exists, so the space of the recycled file is needed more elsewhere.
        if std::mem::take(&mut self.has_recycled_file) {
            segment::remove_recycled(&*self.files)?;
        }
        Err(io::ErrorKind::StorageFull.into())
    }

    /// Frees the oldest segments while the log is more than twice as large as its live data plus
    /// `SLACK_SEGMENTS`. On a full disk, no slack is allowed.
    async fn collect_garbage(&mut self) -> Result<(), Arc<DiskFailure>> {
        loop {
            let (oldest, mut live_records, batches) = {
                let mut state = self.shared.state.lock();
                let Some(oldest) = self.segment_to_free(&state).filter(|_| self.gc_enabled) else {
                    return Ok(());
                };
                let live = state.index.live_records_in(oldest.number);
                // Write the queue first: a queued purge may have made records obsolete, and must be on disk
                // before the file that holds them is deleted.
                state.urgent = false;
                (oldest, live, state.queue.take_all())
            };

            // The rest is looked up again in the next step, because the writes in between may make it obsolete.
            let step_len = copy_step_len(&live_records, self.shared.config.segment_bytes);
            let is_last_step = step_len == live_records.len();
            live_records.truncate(step_len);

            let mut copies = Vec::with_capacity(live_records.len());
            for live in live_records {
                match self.copy_forward_frame(&oldest, live) {
                    Ok(copy) => copies.extend(copy),
                    Err(error) => {
                        tracing::error!(
                            error = %base_error::chain(&error),
                            "failed to read a live record; old segments will no longer be freed"
                        );
                        self.gc_enabled = false;
                    }
                }
            }

            self.write_batches(batches).await?;
            let copies_still_fit = {
                let state = self.shared.state.lock();
                !state.short_of_space || self.segment_to_free(&state).is_some()
            };
            // Copies that no longer fit would wait for a spare segment and block all later writes.
            if !self.gc_enabled || !copies_still_fit {
                return Ok(());
            }

            let copied: usize = copies.iter().map(|pending| frame::frame_size(pending.body.len())).sum();
            self.write_frames(copies).await?;
            let mut state = self.shared.state.lock();
            state.stats.copied_bytes += copied as u64;
            if is_last_step {
                state.index.segments.remove(&oldest.number);
                drop(state);
                self.release_segment(oldest.number);
            }
        }
    }

    fn segment_to_free(&self, state: &LogState) -> Option<Arc<LogSegment>> {
        let active = self.active.as_ref()?;
        let oldest =
            state.index.segments.values().next().filter(|segment| segment.number != active.segment.number)?;
        let size = u64::from(self.shared.config.segment_bytes);
        let total = state.index.segments.len() as u64 * size;
        let live = oldest.live_bytes.load(Ordering::Relaxed);
        // Without a spare, the copies must fit into the active segment and leave space for deletes.
        let (slack_segments, copies_fit) = match state.short_of_space {
            true => (0, live <= size.saturating_sub(u64::from(active.offset)) / 4),
            false => (SLACK_SEGMENTS, true),
        };
        let bloated = total > 2 * state.index.live_bytes() + slack_segments * size;
        (live == 0 || (bloated && copies_fit)).then(|| oldest.clone())
    }

    /// Returns the frame that copies a record forward, or `None` if the record is no longer on disk.
    fn copy_forward_frame(
        &self,
        segment: &LogSegment,
        live: LiveRecord,
    ) -> Result<Option<PendingFrame>, LogError> {
        let RecordLocation::Disk { offset, .. } = live.indexed.location else { return Ok(None) };
        let (kind, body) = match live.record_id {
            RecordId::Entry(index) => {
                let position = LogPosition { term: live.indexed.term, index };
                (FrameKind::Entry, read_entry(segment, offset, live.group, position)?)
            }
            RecordId::Metadata(_) => (FrameKind::Metadata, live.value.unwrap_or_default()),
            RecordId::Purge => (FrameKind::Purge, Bytes::new()),
        };
        Ok(Some(PendingFrame {
            kind,
            group: live.group,
            term: live.indexed.term,
            index: live.index,
            body,
            record: Some((live.record_id, live.indexed.location)),
        }))
    }

    fn release_segment(&mut self, number: u32) {
        let released = if self.has_recycled_file {
            self.files.remove(&segment::file_name(number)).and_then(|()| self.files.sync_directory())
        } else {
            segment::keep_for_recycling(&*self.files, number).map(|()| self.has_recycled_file = true)
        };
        if let Err(error) = released {
            // The segment is harmlessly replayed at the next open, but no newer segment may be deleted before
            // it.
            self.gc_enabled = false;
            let path = self.files.path(&segment::file_name(number));
            tracing::error!(
                error = %base_error::chain(&error),
                path = %path.display(),
                "failed to free a log segment; old segments will no longer be freed"
            );
        }
    }
}

/// Returns how many of `records` to copy forward in one step: at least one, unless there is none.
fn copy_step_len(records: &[LiveRecord], segment_bytes: u32) -> usize {
    let mut bytes = 0;
    let fills_step = |record: &LiveRecord| {
        bytes += record.indexed.size;
        bytes >= segment_bytes / COPY_STEPS_PER_SEGMENT
    };
    records.iter().position(fills_step).map_or(records.len(), |last| last + 1)
}

/// Makes the last batch and its segment's name durable. They may exist only in the page cache, and later
/// writes depend on them. A sync is not enough: after a failed fsync, Linux keeps the pages readable and
/// marks them clean. So the batch is written again.
fn make_tail_durable(files: &dyn FileSystem, tail: &LogTail) -> io::Result<()> {
    let file = &tail.segment.file;
    let start = u64::from(tail.batch_start);
    let mut batch = vec![0; tail.offset.saturating_sub(tail.batch_start) as usize];
    let read = file.read_at(start, &mut batch)?;
    match file.write_at(start, &batch[..read]) {
        // A full copy-on-write file system must not prevent the cell from serving reads.
        Err(error) if is_disk_full(&error) => {}
        written => written?,
    }
    file.sync()?;
    files.sync_directory()
}

/// Marks the log as failed before any callback runs, so that all later calls see the same failure.
pub(crate) fn fail(shared: &LogInner, path: PathBuf, offset: u32, source: io::Error) -> Arc<DiskFailure> {
    tracing::error!(
        path = %path.display(),
        offset,
        error = %base_error::chain(&source),
        "the log has failed; this batch was not acknowledged and no further writes are accepted"
    );
    let failure = Arc::new(DiskFailure { path, offset: u64::from(offset), source });
    let mut state = shared.state.lock();
    state.closing = true;
    state.failed = Some(failure.clone());
    drop(state);
    shared.failure.send_replace(Some(failure.clone()));
    failure
}

fn take_batch(state: &mut LogState) -> Vec<WriteRequest> {
    let batch = state.queue.take_batch();
    // The remaining writes may be urgent. Assuming so costs at most one extra sync.
    state.urgent = !state.queue.is_empty();
    batch
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
