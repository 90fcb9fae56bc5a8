//! The ValidatingAdmissionPolicy plug-in.
//!
//! Upstream: `apiserver/pkg/admission/plugin/policy/validating/{dispatcher,validator}.go`.

use std::collections::BTreeMap;

use api_cel::{CostBudget, limits};
use api_machinery::{Document, Gvr, Status, StatusCause, StatusReason};
use async_trait::async_trait;
use serde_json::{Value, json};

use super::definition::{CompiledPolicy, PolicyBinding, PolicyValidation};
use super::select::{PolicySource, match_request, namespace_of, resolve_params};
use crate::attributes::{AdmissionAttributes, SideWrite};
use crate::chain::AdmissionPlugin;
use crate::expression::{CelInput, EvaluationScope, ExpressionError};
use crate::matching::is_exempt_from_policies;
use crate::versions::both_in_version;
use crate::yield_timer::YieldTimer;

/// Maximum number of values of one audit annotation. Each parameter object can add one.
const MAX_ANNOTATION_VALUES: usize = 100;

/// Applies the validating admission policies of one cluster.
pub struct ValidatingAdmissionPolicy(PolicySource);

impl Default for ValidatingAdmissionPolicy {
    fn default() -> ValidatingAdmissionPolicy {
        let gvr = |resource| Gvr::new("admissionregistration.k8s.io", "v1", resource);
        ValidatingAdmissionPolicy(PolicySource::new(
            gvr("validatingadmissionpolicies"),
            gvr("validatingadmissionpolicybindings"),
        ))
    }
}

/// Audit annotation values are truncated to this length, as upstream.
const MAX_ANNOTATION_BYTES: usize = 10 * 1024;

/// A reason to deny the request. The client receives only the first one.
struct PolicyDenial<'a> {
    policy: &'a str,
    binding: Option<&'a str>,
    message: String,
    reason: String,
}

/// The result of one validation.
enum ValidationResult {
    Passed,
    /// The expression was false, or it failed under `failurePolicy: Fail`.
    Failed {
        message: String,
        reason: String,
    },
}

#[async_trait]
impl AdmissionPlugin for ValidatingAdmissionPolicy {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let policies = self.0.bound_policies(attributes).await;
        if policies.is_empty() || is_exempt_from_policies(attributes) {
            return Ok(Vec::new());
        }

        let mut denials = Vec::new();
        let mut yield_timer = YieldTimer::new();
        for (policy, bindings) in &policies {
            yield_timer.yield_if_due().await;
            let misconfigured = |error: String, binding: Option<&'_ str>| {
                let subject = if binding.is_some() { "binding" } else { "policy" };
                (format!("failed to configure {subject}: {error}"), policy.fails_closed)
            };

            let matched = match match_request(&policy.matcher, attributes, object, old) {
                Ok(Some(matched)) => matched,
                Ok(None) => continue,
                Err(error) => {
                    if let (message, true) = misconfigured(error, None) {
                        denials.push(PolicyDenial {
                            policy: &policy.name,
                            binding: None,
                            message,
                            reason: String::new(),
                        });
                    }
                    continue;
                }
            };

            let mut input = None;
            let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for binding in bindings {
                let misconfigured_binding = |error: String| {
                    let (message, denies) = misconfigured(error, Some(&binding.name));
                    denies.then(|| PolicyDenial {
                        policy: &policy.name,
                        binding: Some(&binding.name),
                        message,
                        reason: String::new(),
                    })
                };

                if let Some(matcher) = &binding.matcher {
                    match match_request(matcher, attributes, object, old) {
                        Ok(Some(_)) => {}
                        Ok(None) => continue,
                        Err(error) => {
                            denials.extend(misconfigured_binding(error));
                            continue;
                        }
                    }
                }

                let params = match resolve_params(policy, binding, attributes).await {
                    Ok(params) => params,
                    Err(error) => {
                        denials.extend(misconfigured_binding(error));
                        continue;
                    }
                };
                if params.is_empty() {
                    continue;
                }

                if input.is_none() {
                    let [object, old] = match both_in_version(attributes, [object, old], &matched.gvk).await {
                        Ok(versioned) => versioned,
                        Err(status) => {
                            denials.extend(misconfigured_binding(format!(
                                "failed to convert object version: {}",
                                status.message
                            )));
                            continue;
                        }
                    };
                    let namespace = namespace_of(attributes)?;
                    input = Some(CelInput::new(
                        attributes,
                        &matched,
                        object.as_ref(),
                        old.as_ref(),
                        namespace.as_ref(),
                    ));
                }

                for params in &params {
                    yield_timer.yield_if_due().await;
                    // Only the first denial is reported, and each parameter can add hundreds.
                    denials.truncate(1);
                    let Some(input) = &input else { break };
                    let outcome = input.run(|| evaluate(policy, input, params.as_ref())).await;
                    for (index, result) in outcome.results.into_iter().enumerate() {
                        let ValidationResult::Failed { message, reason } = result else { continue };
                        denials.extend(apply_actions(attributes, policy, binding, index, message, reason));
                    }

                    for (key, value) in outcome.annotations {
                        let values = annotations.entry(key).or_default();
                        if values.len() < MAX_ANNOTATION_VALUES && !values.contains(&value) {
                            values.push(value);
                        }
                    }
                    for message in outcome.failed_annotations {
                        denials.push(PolicyDenial {
                            policy: &policy.name,
                            binding: Some(&binding.name),
                            message,
                            reason: String::new(),
                        });
                    }
                }
            }

            for (key, values) in annotations {
                attributes.annotations.add(format!("{}/{key}", policy.name), values.join(", "));
            }
        }

        match denials.into_iter().next() {
            Some(first) => Err(denial_status(attributes, first)),
            None => Ok(Vec::new()),
        }
    }
}

/// Applies the binding's `validationActions` to a failed validation. Returns a denial if they include `Deny`.
fn apply_actions<'a>(
    attributes: &AdmissionAttributes<'_>,
    policy: &'a CompiledPolicy,
    binding: &'a PolicyBinding,
    index: usize,
    message: String,
    reason: String,
) -> Option<PolicyDenial<'a>> {
    let mut denial = None;
    for action in &binding.actions {
        match action.as_str() {
            "Deny" => {
                denial = Some(PolicyDenial {
                    policy: &policy.name,
                    binding: Some(&binding.name),
                    message: message.clone(),
                    reason: reason.clone(),
                });
            }
            "Warn" => attributes.warnings.add(format!(
                "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {message}",
                policy.name, binding.name
            )),
            "Audit" => {
                let note = json!([{"message": message, "policy": binding.policy, "binding": binding.name,
                    "expressionIndex": index, "validationActions": binding.actions}]);
                attributes
                    .annotations
                    .add("validation.policy.admission.k8s.io/validation_failure", note.to_string());
            }
            _ => {}
        }
    }
    denial
}

struct ValidationOutcome {
    results: Vec<ValidationResult>,
    annotations: Vec<(String, String)>,
    failed_annotations: Vec<String>,
}

/// Evaluates one policy for one request and one parameter object.
fn evaluate(policy: &CompiledPolicy, input: &CelInput, params: Option<&Value>) -> ValidationOutcome {
    let empty_outcome =
        || ValidationOutcome { results: Vec::new(), annotations: Vec::new(), failed_annotations: Vec::new() };
    // A failed expression counts as false under `failurePolicy: Fail`, and as true otherwise.
    let error = |message: String| match policy.fails_closed {
        true => ValidationResult::Failed { message, reason: String::new() },
        false => ValidationResult::Passed,
    };

    if !policy.conditions.is_empty() {
        match policy.conditions.evaluate(input, params, &policy.variables) {
            Ok(true) => {}
            Ok(false) => return empty_outcome(),
            Err(cause) => return ValidationOutcome { results: vec![error(cause)], ..empty_outcome() },
        }
    }

    let mut outcome = empty_outcome();
    let scope = EvaluationScope::new(input, params, &policy.variables);
    let mut budget = CostBudget::new(limits::RUNTIME_BUDGET);
    let mut results = Vec::with_capacity(policy.validations.len());
    for validation in &policy.validations {
        let result = scope.eval(&validation.expression.source, &validation.expression.program, &mut budget);
        if matches!(result, Err(ExpressionError::BudgetExceeded)) {
            outcome.results = vec![error(ExpressionError::BudgetExceeded.to_string())];
            return outcome;
        }
        results.push(result.map(|value| value.as_bool() == Some(true)));
    }

    // Compute messages only for failed validations, using the remaining budget.
    let scope = EvaluationScope::new(input, params, &policy.variables);
    let mut is_budget_exhausted = false;
    for (validation, result) in policy.validations.iter().zip(results) {
        outcome.results.push(match result {
            Err(cause) => error(cause.to_string()),
            Ok(true) => ValidationResult::Passed,
            Ok(false) if is_budget_exhausted => {
                error(format!("failed messageExpression: {}", ExpressionError::BudgetExceeded))
            }
            Ok(false) => match failure_message(validation, &scope, &mut budget) {
                Ok(message) => ValidationResult::Failed { message, reason: validation.reason.clone() },
                Err(cause) => {
                    is_budget_exhausted = true;
                    error(format!("failed messageExpression: {cause}"))
                }
            },
        });
    }

    let scope = EvaluationScope::new(input, params, &policy.variables);
    let mut budget = CostBudget::new(limits::RUNTIME_BUDGET);
    for (key, expression) in &policy.annotations {
        match scope.eval(&expression.source, &expression.program, &mut budget) {
            Ok(value) => {
                // Null and blank values produce no annotation.
                let text = value.as_str().map(str::trim).unwrap_or_default();
                if !text.is_empty() {
                    outcome.annotations.push((key.clone(), truncate_annotation(text).to_owned()));
                }
            }
            Err(cause) if policy.fails_closed => outcome.failed_annotations.push(cause.to_string()),
            Err(_) => {}
        }
    }
    outcome
}

fn truncate_annotation(text: &str) -> &str {
    let mut end = text.len().min(MAX_ANNOTATION_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// Returns the message for a failed validation. The only error is an exhausted budget, which affects the
/// whole policy.
fn failure_message<'a>(
    validation: &'a PolicyValidation,
    scope: &EvaluationScope<'a>,
    budget: &mut CostBudget,
) -> Result<String, ExpressionError> {
    if let Some(expression) = &validation.message_expression {
        match scope.eval(&expression.source, &expression.program, budget) {
            Ok(value) => {
                let text = value.as_str().map(str::trim).unwrap_or_default();
                if !text.is_empty() && text.len() <= limits::MAX_MESSAGE_BYTES && !text.contains('\n') {
                    return Ok(text.to_owned());
                }
            }
            Err(ExpressionError::BudgetExceeded) => return Err(ExpressionError::BudgetExceeded),
            // If the message expression fails, fall back to the static message.
            Err(ExpressionError::Failed(_)) => {}
        }
    }
    Ok(match validation.message.trim() {
        "" => format!("failed expression: {}", validation.expression.source.trim()),
        message => message.to_owned(),
    })
}

fn denial_status(attributes: &AdmissionAttributes<'_>, denial: PolicyDenial<'_>) -> Status {
    let PolicyDenial { policy, binding, message, reason } = denial;
    let message = match binding {
        Some(binding) => {
            format!("ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {message}")
        }
        None => format!("ValidatingAdmissionPolicy '{policy}' denied request: {message}"),
    };
    let mut status = attributes.forbidden(&message);
    (status.reason, status.code) = match reason.as_str() {
        "Forbidden" => (Some(StatusReason::Forbidden), 403),
        "Unauthorized" => (Some(StatusReason::Unauthorized), 401),
        "RequestEntityTooLarge" => (Some(StatusReason::RequestEntityTooLarge), 413),
        _ => (Some(StatusReason::Invalid), 422),
    };
    status.with_cause(StatusCause { message, ..StatusCause::default() })
}
