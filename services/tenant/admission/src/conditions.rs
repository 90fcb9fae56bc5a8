//! `matchConditions`: CEL expressions that a request must satisfy before a webhook or policy applies.

use api_cel::{CostBudget, Program, limits};
use serde_json::Value;

use crate::expression::{CelInput, EvaluationScope, OptionalDeclarations, PolicyVariables, ResultType};

/// The conditions of one webhook or policy.
#[derive(Debug, Default)]
pub(crate) struct MatchConditions {
    all: Vec<(String, Result<Program, String>)>,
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
        let names = OptionalDeclarations { params, authorizer: true, patches: false };
        let all = value.and_then(Value::as_array).into_iter().flatten();
        let all = all
            .map(|one| {
                let source = one.get("expression").and_then(Value::as_str).unwrap_or_default();
                (source.to_owned(), variables.compile(source, names, ResultType::Bool))
            })
            .collect();
        MatchConditions { all, fails_closed }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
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
        let mut problems: Vec<String> = Vec::new();
        for (source, program) in &self.all {
            match scope.eval(source, program, &mut budget) {
                Ok(value) if value.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(crate::expression::ExpressionError::BudgetExceeded) => {
                    problems = vec![crate::expression::OUT_OF_BUDGET.to_owned()];
                    break;
                }
                Err(error) => problems.push(error.to_string()),
            }
        }
        let mut unique = std::collections::HashSet::new();
        problems.retain(|problem| unique.insert(problem.clone()));
        match &problems[..] {
            [] => Ok(true),
            _ if !self.fails_closed => Ok(false),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
