//! Checks that CEL expressions compile, for the validation of policies and webhook configurations.
//!
//! Each error is the detail that upstream prints after the field and the expression.

use crate::expression::{OptionalDeclarations, PolicyVariables, ResultType};

/// The field in which an expression is used. It determines the available variables and the result type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpressionPurpose {
    /// A policy's `validations[].expression`.
    Validation,
    /// `validations[].messageExpression`
    Message,
    /// `auditAnnotations[].valueExpression`
    Annotation,
    /// `mutations[].applyConfiguration.expression`
    Configuration,
    /// `mutations[].jsonPatch.expression`
    JsonPatch,
    /// `matchConditions[].expression` of policies and webhooks. It cannot use `variables`.
    MatchCondition,
}

/// Checks the expressions of one policy or webhook. Add the variables first, in order.
#[derive(Debug, Default)]
pub struct ExpressionChecker {
    params: bool,
    variables: PolicyVariables,
}

impl ExpressionChecker {
    /// Creates a checker. Set `params` if the policy has a `paramKind`, which makes `params` available.
    pub fn new(params: bool) -> ExpressionChecker {
        ExpressionChecker { params, variables: PolicyVariables::default() }
    }
    /// Creates a checker for a mutating policy, in which `variables` is always declared.
    pub fn mutating(params: bool) -> ExpressionChecker {
        ExpressionChecker { params, variables: PolicyVariables::declared() }
    }

    /// Adds a variable that later expressions can use.
    ///
    /// # Errors
    /// Returns the compile error. The variable is added in any case.
    pub fn add_variable(&mut self, name: &str, source: &str) -> Result<(), String> {
        let declarations = OptionalDeclarations { params: self.params, authorizer: true, patches: false };
        self.variables.add(name, source, declarations)
    }

    /// Compiles `source` for `purpose`.
    ///
    /// # Errors
    /// Returns upstream's error detail if it does not compile or has the wrong result type.
    pub fn check(&self, purpose: ExpressionPurpose, source: &str) -> Result<(), String> {
        let declarations = OptionalDeclarations {
            params: self.params,
            authorizer: purpose != ExpressionPurpose::Message,
            patches: matches!(purpose, ExpressionPurpose::Configuration | ExpressionPurpose::JsonPatch),
        };
        let result_type = match purpose {
            ExpressionPurpose::Validation | ExpressionPurpose::MatchCondition => ResultType::Bool,
            ExpressionPurpose::Message => ResultType::String,
            ExpressionPurpose::Annotation => ResultType::StringOrNull,
            ExpressionPurpose::Configuration => ResultType::ApplyConfiguration,
            ExpressionPurpose::JsonPatch => ResultType::JsonPatch,
        };
        let no_variables = PolicyVariables::default();
        let variables =
            if purpose == ExpressionPurpose::MatchCondition { &no_variables } else { &self.variables };
        variables.compile(source, declarations, result_type).map(drop)
    }
}
