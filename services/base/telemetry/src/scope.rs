//! Says which cluster or organization a piece of work is about, so that each of its log lines has the ID.
//!
//! A task gets its span where it starts, from [`in_cluster`], [`in_organization`] or [`inherit`]. A request learns its
//! IDs later, and adds them with [`record_cluster`] and [`record_organization`]. A cell's tasks need none of these
//! while they run under their cluster's CPU share; see [`set_cluster_source`].

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};

use base_ids::{ClusterId, OrgId};
use tracing::Span;
use tracing::field::Empty;
use tracing::span::EnteredSpan;

use crate::lazy_span::{self, LazySpan};
use crate::{SPAN_TARGET, TraceParent, is_tracing, trace};

static CLUSTER_SOURCE: OnceLock<fn() -> Option<ClusterId>> = OnceLock::new();

thread_local! {
    /// The span that was entered for the log line that this thread is writing.
    static LINE_SPAN: RefCell<Option<EnteredSpan>> = const { RefCell::new(None) };
}

/// Sets the function that returns the cluster for which the calling thread works. A log line that names no cluster is
/// then written in a span of that one. The function is called only for log lines, so the work itself pays nothing.
pub fn set_cluster_source(source: fn() -> Option<ClusterId>) {
    CLUSTER_SOURCE.get_or_init(|| source);
}

pub(crate) fn cluster_of_thread() -> Option<ClusterId> {
    CLUSTER_SOURCE.get()?()
}

/// Enters a span of `cluster` until [`exit_line_span`].
pub(crate) fn enter_line_span(cluster: ClusterId) {
    let entered = tracing::info_span!(target: SPAN_TARGET, "task", %cluster).entered();
    // A destructor may log while its thread ends.
    let _ = LINE_SPAN.try_with(|span| span.replace(Some(entered)));
}

pub(crate) fn exit_line_span() {
    let _ = LINE_SPAN.try_with(RefCell::take);
}

fn task_span() -> Span {
    tracing::info_span!(target: SPAN_TARGET, "task", organization = Empty, cluster = Empty)
}

/// Runs `work` in a span of `cluster`.
pub fn in_cluster<F: Future>(cluster: ClusterId, work: F) -> ScopedFuture<F> {
    let span = LazySpan::detached(task_span);
    span.record_cluster(cluster);
    ScopedFuture { span: Some(span), trace: None, work: Box::pin(work) }
}

/// Runs `work` in a span of `organization`.
pub fn in_organization<F: Future>(organization: OrgId, work: F) -> ScopedFuture<F> {
    let span = LazySpan::detached(task_span);
    span.record_organization(organization);
    ScopedFuture { span: Some(span), trace: None, work: Box::pin(work) }
}

/// Runs `work` in the caller's span and trace, also in another task.
pub fn inherit<F: Future>(work: F) -> ScopedFuture<F> {
    let trace = is_tracing().then(|| Box::new(opentelemetry::Context::current()));
    ScopedFuture { span: lazy_span::current(), trace, work: Box::pin(work) }
}

/// Runs `work` so that its steps and calls become children of `parent`.
pub fn in_trace<F: Future>(parent: &TraceParent, work: F) -> ScopedFuture<F> {
    ScopedFuture { span: None, trace: Some(Box::new(parent.to_context())), work: Box::pin(work) }
}

/// Adds the ID to the current request's log lines and trace. Only the first call has an effect on the log.
pub fn record_cluster(cluster: ClusterId) {
    if lazy_span::current().is_none_or(|span| span.record_cluster(cluster)) {
        trace::set_on_current("cluster", &cluster);
    }
}

/// Like [`record_cluster`], for an organization.
pub fn record_organization(organization: OrgId) {
    if lazy_span::current().is_none_or(|span| span.record_organization(organization)) {
        trace::set_on_current("organization", &organization);
    }
}

/// The future of [`in_cluster`], [`in_organization`], [`in_trace`] and [`inherit`].
#[must_use = "a future does nothing unless it is polled"]
pub struct ScopedFuture<F> {
    span: Option<LazySpan>,
    trace: Option<Box<opentelemetry::Context>>,
    work: Pin<Box<F>>,
}

impl<F: Future> Future for ScopedFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<F::Output> {
        let _span = self.span.as_ref().map(LazySpan::make_current);
        let _trace = self.trace.as_deref().map(|context| context.clone().attach());
        self.work.as_mut().poll(task)
    }
}
