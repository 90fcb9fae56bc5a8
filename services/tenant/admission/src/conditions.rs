//! `matchConditions`: CEL expressions that a request must satisfy before a webhook or policy applies.

use api_cel::{CostBudget, Program, limits};
use serde_json::Value;

use crate::expression::{CelInput, EvaluationScope, OptionalDeclarations, PolicyVariables, ResultType};

/// The conditions of one webhook or policy.
#[derive(Debug, Default)]
pub(crate) struct MatchConditions {
    conditions: Vec<(String, Result<Program, String>)>,
    /// True for `failurePolicy: Fail`.
    fails_closed: bool,
}

impl MatchConditions {
    /// Compiles the conditions. Set `params` if they may refer to a policy's parameters. `variables` are the
    /// policy's variables, which upstream allows in the conditions of mutating policies.
    pub(crate) fn parse(
        value: Option<&Value>,
        fails_closed: bool,
        params: bool,
        variables: &PolicyVariables,
    ) -> MatchConditions {
        let declarations = OptionalDeclarations { params, authorizer: true, patches: false };
        let conditions = value.and_then(Value::as_array).into_iter().flatten();
        let conditions = conditions
            .map(|condition| {
                let source = condition.get("expression").and_then(Value::as_str).unwrap_or_default();
                (source.to_owned(), variables.compile(source, declarations, ResultType::Bool))
            })
            .collect();
        MatchConditions { conditions, fails_closed }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.conditions.is_empty()
    }

    /// Returns true if the webhook or policy applies to the request. An error rejects the request.
    ///
    /// One false condition makes the result false, even if other conditions fail to evaluate.
    pub(crate) fn evaluate(
        &self,
        input: &CelInput,
        params: Option<&Value>,
        variables: &PolicyVariables,
    ) -> Result<bool, String> {
        let mut budget = CostBudget::new(limits::MATCH_CONDITIONS_BUDGET);
        let scope = EvaluationScope::for_conditions(input, params, variables);
        let mut errors: Vec<String> = Vec::new();
        for (source, program) in &self.conditions {
            match scope.eval(source, program, &mut budget) {
                Ok(value) if value.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(crate::expression::ExpressionError::BudgetExceeded) => {
                    errors = vec![crate::expression::OUT_OF_BUDGET.to_owned()];
                    break;
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        let mut unique = std::collections::HashSet::new();
        errors.retain(|message| unique.insert(message.clone()));
        match &errors[..] {
            [] => Ok(true),
            _ if !self.fails_closed => Ok(false),
            [single] => Err(single.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
