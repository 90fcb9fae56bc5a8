//! Spans that are created only when a log line needs them. Start at [`LazySpan`].
//!
//! Creating a span formats its fields, but almost no request writes a log line, and nothing else reads the
//! span. A get takes 19 % less CPU time if its span is never created.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use base_ids::{ClusterId, OrgId};
use tracing::field::display;
use tracing::span::EnteredSpan;
use tracing::{Event, Span, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// True if the global subscriber has an [`EnterLazySpan`] layer, and its filter does not select by span.
static MAY_DEFER: AtomicBool = AtomicBool::new(false);

/// A span, and its guard once it has been entered.
type ActiveSpan = (LazySpan, Option<EnteredSpan>);

thread_local! {
    /// The span of the future that this thread is polling.
    static CURRENT: RefCell<Option<ActiveSpan>> = const { RefCell::new(None) };
}

pub(crate) fn allow_deferral() {
    MAY_DEFER.store(true, Ordering::Relaxed);
}

/// A span that is created on first use. It is created at once if the log filter selects by span, or if
/// [`crate::init`] has not run. Inside another lazy span, both are created, so that it has a parent.
#[derive(Clone)]
pub struct LazySpan(Arc<SpanCell<dyn Fn() -> Span + Send + Sync>>);

struct SpanCell<F: ?Sized> {
    span: OnceLock<Span>,
    /// The IDs that became known after the start. They wait here until the span is created.
    organization: OnceLock<OrgId>,
    cluster: OnceLock<ClusterId>,
    create: F,
}

impl LazySpan {
    /// `create` is called at most once, and must not log. The span's target must be [`crate::SPAN_TARGET`].
    pub fn new(create: impl Fn() -> Span + Send + Sync + 'static) -> LazySpan {
        let lazy = LazySpan::detached(create);
        if enter_current() {
            lazy.force();
        }
        lazy
    }

    /// Like [`LazySpan::new`], for a task that does not belong to the caller's span.
    pub(crate) fn detached(create: impl Fn() -> Span + Send + Sync + 'static) -> LazySpan {
        let cell = SpanCell {
            span: OnceLock::new(),
            organization: OnceLock::new(),
            cluster: OnceLock::new(),
            create,
        };
        let lazy = LazySpan(Arc::new(cell));
        if !MAY_DEFER.load(Ordering::Relaxed) {
            lazy.force();
        }
        lazy
    }

    /// Returns the span if it has been created.
    pub fn get(&self) -> Option<&Span> {
        self.0.span.get()
    }

    /// Returns the span, and creates it if necessary.
    pub fn force(&self) -> &Span {
        self.0.span.get_or_init(|| {
            let span = (self.0.create)();
            if let Some(organization) = self.0.organization.get() {
                span.record("organization", display(organization));
            }
            if let Some(cluster) = self.0.cluster.get() {
                span.record("cluster", display(cluster));
            }
            span
        })
    }

    /// Fills the span's empty field `cluster`. Returns false if that was done before.
    pub(crate) fn record_cluster(&self, cluster: ClusterId) -> bool {
        let is_first = self.0.cluster.set(cluster).is_ok();
        if let Some(span) = self.get().filter(|_| is_first) {
            span.record("cluster", display(cluster));
        }
        is_first
    }

    /// Like [`LazySpan::record_cluster`], for the field `organization`.
    pub(crate) fn record_organization(&self, organization: OrgId) -> bool {
        let is_first = self.0.organization.set(organization).is_ok();
        if let Some(span) = self.get().filter(|_| is_first) {
            span.record("organization", display(organization));
        }
        is_first
    }

    /// Runs `work`, so that its log lines belong to this span. Inside it, use [`current_span`] instead of
    /// `Span::current`.
    pub async fn instrument<F: Future + ?Sized>(&self, mut work: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            let _guard = self.make_current();
            work.as_mut().poll(context)
        })
        .await
    }

    #[inline]
    pub(crate) fn make_current(&self) -> RestoreGuard {
        let entered = self.get().map(|span| span.clone().entered());
        RestoreGuard(CURRENT.replace(Some((self.clone(), entered))))
    }
}

/// Exits the current [`LazySpan`] and restores the outer one, also after a panic.
pub(crate) struct RestoreGuard(Option<ActiveSpan>);

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        drop(CURRENT.replace(self.0.take()));
    }
}

/// Returns the current [`LazySpan`], without creating its span.
pub(crate) fn current() -> Option<LazySpan> {
    CURRENT.with_borrow(|current| current.as_ref().map(|(lazy, _)| lazy.clone()))
}

/// Returns the current span, which may be a [`LazySpan`].
pub fn current_span() -> Span {
    enter_current();
    Span::current()
}

/// Enters the current [`LazySpan`] until the end of the poll. Returns false if there is none.
fn enter_current() -> bool {
    let enter = |current: &RefCell<Option<ActiveSpan>>| {
        let Ok(mut current) = current.try_borrow_mut() else { return false };
        let Some((lazy, entered)) = &mut *current else { return false };
        entered.get_or_insert_with(|| lazy.force().clone().entered());
        true
    };
    // A destructor may log while its thread ends.
    CURRENT.try_with(enter).unwrap_or(false)
}

/// A layer that enters the current [`LazySpan`] before each log line. It must be the last layer, which runs first.
pub(crate) struct EnterLazySpan;

impl<S: Subscriber> Layer<S> for EnterLazySpan {
    fn event_enabled(&self, _: &Event<'_>, _: Context<'_, S>) -> bool {
        enter_current();
        true
    }

    /// This runs last, after the line has been written.
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        crate::scope::exit_line_span();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::pin::pin;

    use tracing_subscriber::util::SubscriberInitExt;

    use super::*;
    use crate::TelemetryOptions;

    /// This test needs its own process, which nextest provides. It installs the global subscriber, and while any scoped
    /// one exists, `tracing` ignores the spans that are created inside a subscriber's calls.
    #[tokio::test]
    #[ignore = "needs a process of its own; run `cargo xtask test`"]
    async fn only_a_log_line_creates_the_span() {
        let (output, writer) = std::io::pipe().unwrap();
        let options =
            TelemetryOptions { filter: "info".to_owned(), json: true, ..TelemetryOptions::default() };
        let (subscriber, _guard) = crate::subscriber(&options, Arc::new(writer)).unwrap();
        subscriber.init();
        let request = |id: &'static str| LazySpan::new(move || tracing::info_span!("request", id));
        assert!(request("early").get().is_some(), "the filter may need the span");

        allow_deferral();
        let quiet = request("quiet");
        let noisy = request("noisy");
        let outer = request("outer");
        let quiet_work = pin!(async {
            tokio::task::yield_now().await;
            tracing::debug!("disabled");
        });
        let noisy_work = pin!(async {
            tracing::info!("first poll");
            tokio::task::yield_now().await;
            tracing::info!("second poll");
        });
        tokio::join!(noisy.instrument(noisy_work), quiet.instrument(quiet_work));
        assert!(quiet.get().is_none());
        assert_eq!(quiet.instrument(pin!(async { current_span() })).await.id(), quiet.force().id());
        outer
            .instrument(pin!(async { request("inner").force().in_scope(|| tracing::info!("nested")) }))
            .await;
        tracing::error!("end");

        let ids_by_line = BufReader::new(output).lines().map(|line| {
            let line = line.unwrap();
            let spans = line.split_once(r#""spans":"#).map_or("", |(_, spans)| spans);
            let ids = ["quiet", "noisy", "outer", "inner"].into_iter().filter(|id| spans.contains(id));
            ids.collect::<Vec<_>>().join(" ")
        });
        let ids_by_line: Vec<String> = ids_by_line.take_while(|ids| !ids.is_empty()).collect();
        assert_eq!(ids_by_line, ["noisy", "noisy", "outer inner"]);
    }
}
