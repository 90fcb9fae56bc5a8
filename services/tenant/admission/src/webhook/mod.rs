//! MutatingAdmissionWebhook and ValidatingAdmissionWebhook.
//!
//! A mutating webhook is asked one after the other, in the order of names, each about the object as the one
//! before left it; validating ones are asked at the same time. What a webhook says is in `review`, how it is
//! called in `call`; whom a request concerns is in [`crate::matching`]. A webhook that does not answer is
//! kept from holding requests by its `breaker`.
//!
//! Facts: upstream's `plugin/webhook/{generic,mutating,validating}`.

mod breaker;
mod call;
mod hook;
mod metrics;
mod review;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api_machinery::{Document, Gvk, Gvr, Status};
use async_trait::async_trait;
use futures::future::join_all;
use serde_json::{Value, json};
use tenant_outbound::Outbound;
use tokio::time::Instant;

use crate::attributes::{Attributes, SideWrite};
use crate::chain::Admission;
use crate::expression::{Seen, Variables};
use crate::matching::{Matched, is_exempt};
use crate::pace::Pace;
use crate::parsed::Parsed;
use crate::reinvocation::Who;
use crate::versions::{both_in_version, in_version, keep_kind};
use call::{Failure, call};
use hook::{Hook, parse_all};
use metrics::Question;

pub use call::in_clients_words;
pub use metrics::WebhookMetrics;
pub(crate) use review::user_info;

const MUTATING: Gvr = Gvr::new("admissionregistration.k8s.io", "v1", "mutatingwebhookconfigurations");
const VALIDATING: Gvr = Gvr::new("admissionregistration.k8s.io", "v1", "validatingwebhookconfigurations");

const MUTATION: &str = "mutation.webhook.admission.k8s.io/";
const PATCH: &str = "patch.webhook.admission.k8s.io/";
const VALIDATION_FAILED_OPEN: &str = "failed-open.validating.webhook.admission.k8s.io/";

/// One cluster's mutating webhooks.
pub struct MutatingWebhooks {
    outbound: Arc<dyn Outbound>,
    metrics: WebhookMetrics,
    parsed: Parsed<Vec<Hook>>,
}

/// One cluster's validating webhooks.
pub struct ValidatingWebhooks {
    outbound: Arc<dyn Outbound>,
    metrics: WebhookMetrics,
    parsed: Parsed<Vec<Hook>>,
}

impl MutatingWebhooks {
    pub fn new(outbound: Arc<dyn Outbound>, metrics: WebhookMetrics) -> MutatingWebhooks {
        MutatingWebhooks { outbound, metrics, parsed: Parsed::default() }
    }
}

impl ValidatingWebhooks {
    pub fn new(outbound: Arc<dyn Outbound>, metrics: WebhookMetrics) -> ValidatingWebhooks {
        ValidatingWebhooks { outbound, metrics, parsed: Parsed::default() }
    }
}

/// A webhook that a request is to be shown to, with the object in its version.
struct Invocation<'a> {
    hook: &'a Hook,
    matched: Matched,
    object: Option<Arc<Document>>,
    old: Option<Arc<Document>>,
}

/// The object of a request and what it was, in each version that a webhook is shown. A request may meet as many
/// webhooks as its cluster has room for.
type Shown = Vec<(Gvk, [Option<Arc<Document>>; 2])>;

/// Webhooks that one request is shown to at a time.
const AT_ONCE: usize = 32;

fn question<'a>(hook: &'a Hook, attributes: &Attributes<'_>, r#type: &'static str) -> Question<'a> {
    Question {
        hook: &hook.name,
        r#type,
        operation: attributes.operation.as_str(),
        fails_open: hook.fails_open,
    }
}

/// `None` when the webhook is not concerned.
async fn invocation<'a>(
    hook: &'a Hook,
    attributes: &Attributes<'_>,
    object: Option<&Document>,
    old: Option<&Document>,
    shown: &mut Shown,
) -> Result<Option<Invocation<'a>>, Status> {
    let Some(matched) = hook.matcher.matches(attributes, object, old)? else { return Ok(None) };
    let known = shown.iter().find(|(gvk, _)| *gvk == matched.gvk).map(|(_, both)| both.clone());
    let [object, old] = match known {
        Some(both) => both,
        None => {
            let both = both_in_version(attributes, [object, old], &matched.gvk).await?;
            let both = both.map(|document| document.map(Arc::new));
            shown.push((matched.gvk.clone(), both.clone()));
            both
        }
    };
    if !hook.conditions.is_empty() {
        let seen = Seen::new(attributes, &matched, object.as_deref(), old.as_deref(), None);
        let holds = || hook.conditions.hold(&seen, None, &Variables::default());
        match seen.run(holds).await {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(why) => return Err(attributes.forbidden(why)),
        }
    }
    Ok(Some(Invocation { hook, matched, object, old }))
}

#[async_trait]
impl Admission for MutatingWebhooks {
    async fn admit(
        &self,
        attributes: &Attributes<'_>,
        mut object: Option<&mut Document>,
        old: Option<&Document>,
    ) -> Result<(), Status> {
        let configurations = attributes.lookup.list(&MUTATING, None);
        let configurations = self.parsed.of(&configurations, parse_all).await;
        if configurations.is_empty() || is_exempt(attributes) {
            return Ok(());
        }
        attributes.reinvocation.enter(Who::Webhooks, object.as_deref());
        let hooks = configurations.iter().flat_map(|configuration| configuration.iter());
        let (mut pace, mut shown) = (Pace::new(), Shown::new());
        for (index, hook) in hooks.enumerate() {
            pace.keep().await;
            let asked = invocation(hook, attributes, object.as_deref(), old, &mut shown).await?;
            let Some(asked) = asked else { continue };
            if attributes.reinvocation.skips(Who::Webhooks, &hook.id) {
                continue;
            }
            let round = u8::from(attributes.reinvocation.is_second());
            let place = format!("round_{round}_index_{index}");
            let started = Instant::now();
            let mut changed = false;
            let outcome = async {
                let (shown, old) = (asked.object.as_deref(), asked.old.as_deref());
                let answer =
                    call(&*self.outbound, hook, attributes, &asked.matched, shown, old, true).await?;
                let Some(patch) = answer else { return Ok(()) };
                let Some(object) = object.as_deref_mut() else {
                    return Err(Failure::from(Status::internal(format!(
                        "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                        hook.name
                    ))));
                };
                changed = apply(attributes, &asked, &patch, object).await?;
                let note = json!({"configuration": hook.configuration, "webhook": hook.name, "patch": patch,
                    "patchType": "JSONPatch"});
                attributes.annotations.add(format!("{PATCH}{place}"), note.to_string());
                Ok(())
            };
            let failure = outcome.await.err();
            self.metrics.answered(&question(hook, attributes, "admit"), started.elapsed(), failure.as_ref());
            let note = json!({"configuration": hook.configuration, "webhook": hook.name, "mutated": changed});
            attributes.annotations.add(format!("{MUTATION}{place}"), note.to_string());
            if changed {
                shown.clear();
                attributes.reinvocation.changed(Who::Webhooks);
            }
            if hook.repeats {
                attributes.reinvocation.may_repeat(Who::Webhooks, &hook.id);
            }
            match failure {
                None => {}
                Some(Failure::Calling { why, .. }) if hook.fails_open => {
                    tracing::info!(webhook = %hook.name, why, "failed to call mutating webhook; ignoring it because failurePolicy is Ignore");
                    attributes.annotations.add(format!("failed-open.{MUTATION}{place}"), hook.name.as_str());
                }
                Some(why) => return Err(why.into_status(&hook.name)),
            }
        }
        attributes.reinvocation.leave(Who::Webhooks, object.as_deref());
        Ok(())
    }
}

/// Patches what the webhook was shown and takes the result over into the version that is worked on. True when
/// that changed anything.
async fn apply(
    attributes: &Attributes<'_>,
    asked: &Invocation<'_>,
    patch: &Value,
    object: &mut Document,
) -> Result<bool, Status> {
    let Some(shown) = &asked.object else { return Ok(false) };
    let before = Value::Object(shown.0.clone());
    let patched =
        api_patch::json_patch(&before, patch).map_err(|cause| Status::internal(cause.to_string()))?;
    let by = format!("admission webhook {:?}", asked.hook.name);
    let mut patched = Document::from_value(patched).ok_or_else(|| {
        Status::internal(format!("the patch from {by} produced a value that is not a JSON object"))
    })?;
    keep_kind(&mut patched, shown, &by)?;
    if patched == **shown {
        return Ok(false);
    }
    take_over(attributes, &asked.matched, &mut patched, object).await?;
    Ok(true)
}

/// `patched`, in the version of `matched`, becomes `object`, in the version it has.
pub(crate) async fn take_over(
    attributes: &Attributes<'_>,
    matched: &Matched,
    patched: &mut Document,
    object: &mut Document,
) -> Result<(), Status> {
    // A subresource's body of another kind (a Binding) is checked by the subresource's own code.
    let served = attributes.lookup.equivalents(&matched.gvr);
    if served.iter().any(|(gvr, gvk)| (gvr, gvk) == (&matched.gvr, &matched.gvk)) {
        attributes.lookup.settle(&matched.gvr, patched)?;
    }
    keep_owners(attributes, patched, object);
    let back = Gvk::parse(object.api_version(), object.kind()).unwrap_or_else(|| matched.gvk.clone());
    *object = in_version(attributes, patched, &back).await?;
    Ok(())
}

/// Somebody outside may change who owns which field, but not into something that cannot be read.
fn keep_owners(attributes: &Attributes<'_>, patched: &mut Document, before: &Document) {
    const OWNERS: &str = "metadata.managedFields";
    if patched.get(OWNERS) == before.get(OWNERS) {
        return;
    }
    let Some(why) = api_patch::managers_problem(patched) else { return };
    attributes.warnings.add(format!(
        ".{OWNERS} was in an invalid state after admission; this could be caused by an outdated mutating admission controller; please fix your requests: {why}"
    ));
    match before.get(OWNERS) {
        Some(owners) => patched.set(OWNERS, owners.clone()),
        None => drop(patched.remove(OWNERS)),
    }
}

#[async_trait]
impl Admission for ValidatingWebhooks {
    async fn validate(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let configurations = attributes.lookup.list(&VALIDATING, None);
        let configurations = self.parsed.of(&configurations, parse_all).await;
        if configurations.is_empty() || is_exempt(attributes) {
            return Ok(Vec::new());
        }
        let (mut pace, mut shown, mut asked) = (Pace::new(), Shown::new(), Vec::new());
        for hook in configurations.iter().flat_map(|configuration| configuration.iter()) {
            pace.keep().await;
            asked.extend(invocation(hook, attributes, object, old, &mut shown).await?);
        }
        for (part, some) in asked.chunks(AT_ONCE).enumerate() {
            let calls = some.iter().zip(part * AT_ONCE..).map(|(asked, index)| async move {
                let Invocation { hook, matched, object, old } = asked;
                let (object, old) = (object.as_deref(), old.as_deref());
                let started = Instant::now();
                let answer = call(&*self.outbound, hook, attributes, matched, object, old, false).await;
                let question = question(hook, attributes, "validating");
                self.metrics.answered(&question, started.elapsed(), answer.as_ref().err());
                match answer {
                    Ok(_) => None,
                    Err(Failure::Calling { why, .. }) if hook.fails_open => {
                        tracing::info!(webhook = %hook.name, why, "failed to call validating webhook; ignoring it because failurePolicy is Ignore");
                        let key = format!("{VALIDATION_FAILED_OPEN}round_0_index_{index}");
                        attributes.annotations.add(key, hook.name.as_str());
                        None
                    }
                    Err(why) => Some(why.into_status(&hook.name)),
                }
            });
            if let Some(refusal) = join_all(calls).await.into_iter().flatten().next() {
                return Err(refusal);
            }
        }
        Ok(Vec::new())
    }
}
