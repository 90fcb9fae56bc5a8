//! Tests span export against a real OTLP receiver.

use base_telemetry::{CallerTrust, TelemetryOptions, continue_trace, record_response};
use dev_fakes::collector::{TestCollector, attribute_text};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const SPAN: &str = "00f067aa0ba902b7";

/// Records a request span with a child span, as a server does.
fn serve(traceparent: Option<&str>, caller: CallerTrust, code: u16) {
    let span = tracing::info_span!("request", tenant = "t1", id = "r1", otel.kind = "server");
    continue_trace(&span, |name| traceparent.filter(|_| name == "traceparent"), caller);
    span.in_scope(|| tracing::info_span!("store").in_scope(|| tracing::info!("written")));
    record_response(&span, code, || "GET /api/v1/pods".to_owned());
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_arrive_and_belong_to_their_callers_trace() {
    let collector = TestCollector::start().await;
    let options = TelemetryOptions {
        service: "roadstead-test".to_owned(),
        filter: "info".to_owned(),
        json: false,
        otlp_endpoint: Some(collector.endpoint()),
    };
    let caller_traceparent = format!("00-{TRACE}-{SPAN}-01");
    // Columns: `traceparent`, trust, status code, expected to join the caller's trace, expected to link to
    // it.
    let rows = [
        (Some(&*caller_traceparent), CallerTrust::Trusted, 200, true, false),
        (Some(&*caller_traceparent), CallerTrust::Untrusted, 200, false, true),
        (None, CallerTrust::Trusted, 503, false, false),
        (Some("00-not-a-trace"), CallerTrust::Trusted, 200, false, false),
    ];
    for (traceparent, caller, code, joined, linked) in rows {
        let (subscriber, guard) = base_telemetry::subscriber(&options, std::io::sink).unwrap();
        tracing::subscriber::with_default(subscriber, || serve(traceparent, caller, code));
        tokio::task::spawn_blocking(move || drop(guard)).await.unwrap();

        let spans = collector.take();
        let case = format!("{traceparent:?} {caller:?} {code}");
        let request =
            &spans.iter().find(|exported| exported.span.name == "GET /api/v1/pods").expect(&case).span;
        let store = &spans.iter().find(|exported| exported.span.name == "store").expect(&case).span;
        assert_eq!(spans.len(), 2, "{case}");
        for exported in &spans {
            assert_eq!(
                attribute_text(&exported.resource, "service.name").as_deref(),
                Some("roadstead-test"),
                "{case}"
            );
        }
        assert_eq!(attribute_text(&request.attributes, "tenant").as_deref(), Some("t1"), "{case}");
        assert_eq!(request.kind, opentelemetry_proto::tonic::trace::v1::span::SpanKind::Server as i32);
        assert_eq!(
            attribute_text(&request.attributes, "http.response.status_code"),
            Some(code.to_string()),
            "{case}"
        );
        assert_eq!(request.status.as_ref().is_some_and(|status| status.code == 2), code >= 500, "{case}");
        assert_eq!((&store.trace_id, &store.parent_span_id), (&request.trace_id, &request.span_id), "{case}");
        assert_eq!(hex(&request.trace_id) == TRACE, joined, "{case}");
        assert_eq!(hex(&request.parent_span_id) == SPAN, joined, "{case}");
        let links: Vec<String> = request.links.iter().map(|link| hex(&link.trace_id)).collect();
        assert_eq!(links == [TRACE], linked, "{case}: {links:?}");
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
