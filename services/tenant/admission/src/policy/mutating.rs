//! The MutatingAdmissionPolicy plug-in.
//!
//! Upstream: `apiserver/pkg/admission/plugin/policy/mutating` (`dispatcher.go`, `patch/json_patch.go`,
//! `patch/smd.go`).

use api_cel::{CostBudget, Value as Cel, limits};
use api_machinery::{Document, Gvr, Status, StatusCause, StatusReason};
use async_trait::async_trait;
use serde_json::{Map, Value};

use super::definition::{CompiledPolicy, PolicyMutation};
use super::select::{PolicySource, match_request, namespace_of, resolve_params};
use crate::attributes::{AdmissionAttributes, AdmissionOperation};
use crate::chain::AdmissionPlugin;
use crate::expression::{CelInput, EvaluationScope};
use crate::matching::{MatchedResource, is_exempt_from_policies};
use crate::reinvocation::MutatingPlugin;
use crate::versions::{in_version, keep_kind};
use crate::webhook::adopt_patched;
use crate::yield_timer::YieldTimer;

/// Applies the mutating admission policies of one cluster.
pub struct MutatingAdmissionPolicy(PolicySource);

impl Default for MutatingAdmissionPolicy {
    fn default() -> MutatingAdmissionPolicy {
        let gvr = |resource| Gvr::new("admissionregistration.k8s.io", "v1", resource);
        MutatingAdmissionPolicy(PolicySource::new(
            gvr("mutatingadmissionpolicies"),
            gvr("mutatingadmissionpolicybindings"),
        ))
    }
}

/// One run of a policy for this request, with one binding and one parameter object.
struct PolicyInvocation<'a> {
    policy: &'a CompiledPolicy,
    binding: &'a str,
    matched: MatchedResource,
    params: Option<Value>,
}

impl PolicyInvocation<'_> {
    fn id(&self) -> String {
        let name = |path: &str| self.params.as_ref().and_then(|params| params.pointer(path)?.as_str());
        let namespace = name("/metadata/namespace");
        let param = name("/metadata/name");
        format!(
            "{}/{}/{}/{}",
            self.policy.name,
            self.binding,
            namespace.unwrap_or_default(),
            param.unwrap_or_default()
        )
    }
}

/// An error under a policy with `failurePolicy: Fail`.
struct PolicyFailure {
    message: String,
    /// As upstream, `Invalid` for a failed mutation and `Forbidden` for a misconfigured policy or binding.
    reason: StatusReason,
}

#[async_trait]
impl AdmissionPlugin for MutatingAdmissionPolicy {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        old: Option<&Document>,
    ) -> Result<(), Status> {
        let policies = self.0.bound_policies(attributes).await;
        if policies.is_empty() || is_exempt_from_policies(attributes) {
            return Ok(());
        }
        // A delete has no object to mutate.
        let Some(object) = object.filter(|_| attributes.operation != AdmissionOperation::Delete) else {
            return Ok(());
        };

        let mut failures: Vec<PolicyFailure> = Vec::new();
        let mut invocations = Vec::new();
        let mut yield_timer = YieldTimer::new();
        for (policy, bindings) in &policies {
            yield_timer.yield_if_due().await;
            let mut fail = |binding: Option<&str>, error: String| {
                if policy.fails_closed {
                    let message = denial_message(&policy.name, binding, &error);
                    failures.push(PolicyFailure { message, reason: StatusReason::Forbidden });
                }
            };

            let matched = match match_request(&policy.matcher, attributes, Some(object), old) {
                Ok(Some(matched)) => matched,
                Ok(None) => continue,
                Err(error) => {
                    fail(None, format!("failed to configure policy: {error}"));
                    continue;
                }
            };

            for binding in bindings {
                let binding_matches = match &binding.matcher {
                    Some(matcher) => {
                        match_request(matcher, attributes, Some(object), old).map(|result| result.is_some())
                    }
                    None => Ok(true),
                };
                let result = match binding_matches {
                    Ok(false) => continue,
                    Ok(true) => resolve_params(policy, binding, attributes).await,
                    Err(error) => Err(error),
                };
                match result {
                    Ok(result) => invocations.extend(result.into_iter().map(|params| PolicyInvocation {
                        policy,
                        binding: &binding.name,
                        matched: matched.clone(),
                        params,
                    })),
                    Err(error) => fail(Some(&binding.name), format!("failed to configure binding: {error}")),
                }
            }
        }

        if !invocations.is_empty() {
            attributes.reinvocation.enter(MutatingPlugin::Policies, Some(object));
            let namespace = namespace_of(attributes)?;
            let mut patched = false;
            for invocation in &invocations {
                yield_timer.yield_if_due().await;
                let outcome = invoke(attributes, invocation, object, old, namespace.as_ref()).await?;
                patched |= outcome.patched;
                if invocation.policy.fails_closed {
                    let policy = &invocation.policy.name;
                    failures.extend(outcome.errors.into_iter().map(|error| PolicyFailure {
                        message: denial_message(policy, Some(invocation.binding), &error),
                        reason: StatusReason::Invalid,
                    }));
                }
            }

            // Request a second pass even if the patch changed nothing, because upstream then also runs a
            // reinvocable policy twice.
            if patched {
                attributes.reinvocation.record_change(MutatingPlugin::Policies);
            }
            attributes.reinvocation.leave(MutatingPlugin::Policies, Some(object));
        }

        let Some(first) = failures.first() else { return Ok(()) };
        let mut status = attributes.forbidden("admission request denied by policy");
        status.message = first.message.clone();
        status.reason = Some(first.reason);
        for PolicyFailure { message, .. } in failures {
            status = status.with_cause(StatusCause { message, ..StatusCause::default() });
        }
        Err(status)
    }
}

fn denial_message(policy: &str, binding: Option<&str>, error: &str) -> String {
    match binding {
        Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request: {error}"),
        None => format!("policy {policy:?} denied request: {error}"),
    }
}

/// The result of applying one policy's mutations.
#[derive(Default)]
struct MutationOutcome {
    /// True if at least one mutation was applied, even if it changed nothing.
    patched: bool,
    /// The errors, which the failure policy either ignores or turns into a denial.
    errors: Vec<String>,
}

/// Applies one policy's mutations. A returned error fails the request regardless of the failure policy.
async fn invoke(
    attributes: &AdmissionAttributes<'_>,
    invocation: &PolicyInvocation<'_>,
    object: &mut Document,
    old: Option<&Document>,
    namespace: Option<&Document>,
) -> Result<MutationOutcome, Status> {
    let PolicyInvocation { policy, matched, params, .. } = invocation;
    let mut outcome = MutationOutcome::default();

    let mut versioned = in_version(attributes, object, &matched.gvk).await?;
    let versioned_old = match old {
        Some(old) => Some(in_version(attributes, old, &matched.gvk).await?),
        None => None,
    };
    let before = versioned.clone();
    let mut input = CelInput::new(attributes, matched, Some(&versioned), versioned_old.as_ref(), namespace);

    if !policy.conditions.is_empty() {
        let holds = || policy.conditions.evaluate(&input, params.as_ref(), &policy.variables);
        match input.run(holds).await {
            Ok(true) => {}
            Ok(false) => return Ok(outcome),
            Err(error) => return Ok(MutationOutcome { errors: vec![error], ..outcome }),
        }
    }

    let id = invocation.id();
    if attributes.reinvocation.should_skip(MutatingPlugin::Policies, &id) {
        return Ok(outcome);
    }

    let mutator = format!("policy {:?}", policy.name);
    for mutation in &policy.mutations {
        // Evaluate synchronously, so that no CEL value is held across an await.
        let mutated = || {
            let scope = EvaluationScope::new(&input, params.as_ref(), &policy.variables);
            apply_mutation(attributes, matched, mutation, &scope, &versioned)
        };
        match input.run(mutated).await {
            Ok(None) => outcome.patched = true,
            Ok(Some(patched)) if is_too_large(&patched) => {
                outcome.errors.push("the mutated object is too large".to_owned());
            }
            Ok(Some(mut patched)) => {
                outcome.patched = true;
                keep_kind(&mut patched, &versioned, &mutator)?;
                // Each mutation sees the result of the previous one, with defaults applied.
                if patched != versioned {
                    normalize(attributes, matched, &mut patched)?;
                    versioned = patched;
                    input.set_object(&versioned);
                }
            }
            Err(error) => outcome.errors.push(error),
        }
    }

    if versioned != before {
        adopt_patched(attributes, matched, &mut versioned, object).await?;
        attributes.reinvocation.record_change(MutatingPlugin::Policies);
    }
    if policy.reinvoke_if_needed {
        attributes.reinvocation.mark_reinvocable(MutatingPlugin::Policies, &id);
    }
    Ok(outcome)
}

/// Each mutation is bounded, but many of them could grow the object without end.
fn is_too_large(object: &Document) -> bool {
    serde_json::to_vec(&object.0).is_ok_and(|json| json.len() as u64 > limits::MAX_REQUEST_BYTES)
}

fn normalize(
    attributes: &AdmissionAttributes<'_>,
    matched: &MatchedResource,
    patched: &mut Document,
) -> Result<(), Status> {
    let served = attributes.lookup.equivalents(&matched.gvr);
    if served.iter().any(|(gvr, gvk)| (gvr, gvk) == (&matched.gvr, &matched.gvk)) {
        attributes.lookup.normalize(&matched.gvr, patched)?;
    }
    Ok(())
}

/// Returns the object after one mutation, or `None` if a `test` operation in its JSON patch fails.
fn apply_mutation<'a>(
    attributes: &AdmissionAttributes<'_>,
    matched: &MatchedResource,
    mutation: &'a PolicyMutation,
    scope: &EvaluationScope<'a>,
    versioned: &Document,
) -> Result<Option<Document>, String> {
    let mut budget = CostBudget::new(limits::RUNTIME_BUDGET);
    let (PolicyMutation::JsonPatch(expression) | PolicyMutation::Apply(expression)) = mutation;
    if let Err(error) = &expression.program {
        return Err(error.clone());
    }
    let value = scope
        .eval(&expression.source, &expression.program, &mut budget)
        .map_err(|error| error.to_string())?;
    value.check_expanded_size().map_err(|cause| cause.0)?;
    match mutation {
        PolicyMutation::JsonPatch(_) => json_patch(&value, versioned),
        PolicyMutation::Apply(_) => {
            check_type_names(&value, "Object").map_err(|error| format!("type mismatch: {error}"))?;
            let config = value.to_json().map_err(|cause| cause.0)?;
            let mut config = Document::from_value(config)
                .ok_or_else(|| "unsupported return type from ApplyConfiguration expression".to_owned())?;
            config.set("apiVersion", versioned.api_version());
            config.set("kind", versioned.kind());
            let merged = attributes.lookup.merge(&matched.gvr, versioned, &config);
            merged.map(Some).map_err(|error| format!("error applying patch: {error}"))
        }
    }
}

/// Applies the operations of a `[JSONPatch{...}]` value.
fn json_patch(value: &Cel<'_>, versioned: &Document) -> Result<Option<Document>, String> {
    let Cel::List(list) = value else {
        return Err("type mismatch: JSONPatchType.expression should evaluate to array".to_owned());
    };

    let mut operations = Vec::with_capacity(list.len().min(1024));
    for item in list.iter() {
        let item = item.map_err(|cause| cause.to_string())?;
        let Cel::Struct(patch) = &item else {
            return Err(format!(
                "type mismatch: JSONPatchType.expression should evaluate to array of JSONPatch, got element of {}",
                item.type_name()
            ));
        };

        let mut operation = Map::new();
        for name in ["op", "path", "from"] {
            let text = patch.get(name).and_then(Cel::as_str).unwrap_or_default();
            if name != "from" || !text.is_empty() {
                operation.insert(name.to_owned(), text.into());
            }
        }

        if let Some(value) = patch.get("value") {
            if let Cel::Struct(object) = value {
                check_type_names(value, &object.name).map_err(|error| format!("type mismatch: {error}"))?;
            }
            let value = value.to_json().map_err(|cause| {
                format!(
                    "JSONPath valueExpression evaluated to a type that could not marshal to JSON: {}",
                    cause.0
                )
            })?;
            operation.insert("value".to_owned(), value);
        }
        operations.push(Value::Object(operation));
    }

    let current = Value::Object(versioned.0.clone());
    match api_patch::json_patch(&current, &Value::Array(operations)) {
        Ok(patched) => match Document::from_value(patched) {
            Some(document) => Ok(Some(document)),
            None => Err("JSON Patch: the result is not an object".to_owned()),
        },
        // A failed `test` operation means that the patch is skipped.
        Err(api_patch::PatchError::TestFailed(_)) => Ok(None),
        Err(cause) => Err(format!("JSON Patch: {cause}")),
    }
}

/// Checks that each initializer's type name matches its field path, so that `Object.spec{...}` occurs only at
/// `spec`. No other check detects a wrong initializer.
fn check_type_names(value: &Cel<'_>, expected: &str) -> Result<(), String> {
    match value {
        Cel::Struct(object) => {
            if &*object.name != expected {
                return Err(format!(
                    "unexpected type name {:?}, expected {expected:?}, which matches field name path from root Object type",
                    object.name
                ));
            }
            for (field, value) in &object.fields {
                check_type_names(value, &format!("{expected}.{field}"))?;
            }
            Ok(())
        }
        Cel::List(list) => {
            // List items use the list's own type name. Values from the input JSON have no type name.
            for item in list.iter() {
                let item = item.map_err(|cause| cause.to_string())?;
                if !matches!(item, Cel::Struct(_) | Cel::List(_) | Cel::Map(_)) {
                    break;
                }
                check_type_names(&item, expected)?;
            }
            Ok(())
        }
        Cel::Map(map) => {
            for value in map.keys().iter().filter_map(|key| map.get(key)) {
                check_type_names(&value.map_err(|cause| cause.to_string())?, expected)?;
            }
            Ok(())
        }
        Cel::Optional(Some(inner)) => check_type_names(inner, expected),
        _ => Ok(()),
    }
}
