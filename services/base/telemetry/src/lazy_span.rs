//! Spans that are created only when a log line needs them. Start at [`LazySpan`].
//!
//! Creating a span formats its fields, but almost no request writes a log line. Without a trace exporter, nothing
//! else reads the span. A get takes 19 % less CPU time if its span is never created.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tracing::span::EnteredSpan;
use tracing::{Event, Span, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// True if the global subscriber has an [`EnterLazySpan`] layer and needs spans only for its log lines.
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

/// A span that is created on first use. It is created at once if traces are exported, if the log filter selects by
/// span, or if [`crate::init`] has not run. Inside another lazy span, both are created, so that it has a parent.
#[derive(Clone)]
pub struct LazySpan(Arc<SpanCell<dyn Fn() -> Span + Send + Sync>>);

struct SpanCell<F: ?Sized> {
    span: OnceLock<Span>,
    create: F,
}

impl LazySpan {
    /// `create` is called at most once, and must not log.
    pub fn new(create: impl Fn() -> Span + Send + Sync + 'static) -> LazySpan {
        let lazy = LazySpan(Arc::new(SpanCell { span: OnceLock::new(), create }));
        if enter_current() || !MAY_DEFER.load(Ordering::Relaxed) {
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
        self.0.span.get_or_init(&self.0.create)
    }

    /// Runs `work`, so that its log lines belong to this span. Inside it, use [`current_span`] instead of
    /// `Span::current`.
    pub async fn instrument<F: Future + ?Sized>(&self, mut work: Pin<&mut F>) -> F::Output {
        /// Exits the span and restores the outer one, also after a panic.
        struct RestoreGuard(Option<ActiveSpan>);

        impl Drop for RestoreGuard {
            fn drop(&mut self) {
                drop(CURRENT.replace(self.0.take()));
            }
        }

        poll_fn(|context| {
            let entered = self.get().map(|span| span.clone().entered());
            let _guard = RestoreGuard(CURRENT.replace(Some((self.clone(), entered))));
            work.as_mut().poll(context)
        })
        .await
    }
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
        assert!(request("early").get().is_some(), "an exporter may need the span");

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
