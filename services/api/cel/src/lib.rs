//! The Common Expression Language (CEL), with the libraries and cost model of Kubernetes 1.36.
//!
//! ```
//! use api_cel::{CostBudget, Env, Type, Value, compile};
//!
//! let env = Env::kubernetes().variable("object", Type::Dyn);
//! let program = compile(&env, "object.spec.replicas <= 10").unwrap();
//! let object = serde_json::json!({"spec": {"replicas": 3}});
//! let outcome = program.eval(&[("object", Value::from_json(&object))], &mut CostBudget::new(1_000_000));
//! assert_eq!(outcome.unwrap().as_bool(), Some(true));
//! ```
//!
//! [`Env`] declares the variables and functions that an expression may use. [`compile`] turns the expression
//! into a reusable [`Program`], and [`Program::eval`] evaluates it on borrowed data. Each stage has its own
//! module: `lexer`, `parser` (with `macros`), `checker`, `validate`, `cost` (static estimate), `plan` and
//! `eval`. Functions are implemented in `library` and declared in `overloads.txt`.
//!
//! Expressions are untrusted input. Nesting, syntax trees, values and types are limited in depth and size.
//! Work is counted even where upstream does not charge for it. No expression or data may cause a panic.
//!
//! Not here: the semantics of validation rules, policies and match conditions (`api-structural`,
//! `tenant-admission`), and any I/O. Unlike cel-go, this crate has no protocol buffer support and no partial
//! evaluation, and parsing stops at the first syntax error.

mod ast;
mod authorize;
mod checker;
mod cost;
mod decl;
pub mod device;
mod env;
mod escape;
mod eval;
pub mod go_regex;
mod issue;
mod lexer;
mod library;
pub mod limits;
mod macros;
mod overloads;
mod parser;
mod plan;
mod runtime_cost;
mod stack;
mod supervisor;
mod types;
mod unescape;
mod unify;
mod validate;
mod value;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use authorize::{
    AuthorizerValue, AuthzDecision, AuthzRequest, AuthzTarget, CelAuthorizer, ResourceCheck,
};
pub use cost::CostRange;
pub use decl::{DeclField, DeclShape, DeclType, ListKind, ObjectType};
pub use env::Env;
pub use escape::{escape, is_reserved, unescape};
pub use eval::{Activation, CostBudget, EvalError};
pub use issue::{CompileIssue, CompileStage, format_issues, join_issues};
pub use library::{is_request_uri, url_parse_error};
pub use parser::MAX_SOURCE_CHARS;
pub use supervisor::{Interruption, Supervisor};
pub use types::Type;
pub use value::{
    CelString, CelTimestamp, ConvertError, ListIter, ListValue, MapKey, MapValue, OpaqueValue, StructValue,
    Value,
};

/// A type-checked CEL expression, ready for evaluation.
///
/// Create it with [`compile`]. A program is immutable and cheap to clone, so callers compile once and
/// evaluate many times.
#[derive(Debug, Clone)]
pub struct Program(Arc<CompiledProgram>);

#[derive(Debug)]
struct CompiledProgram {
    node: plan::PlanNode,
    slots: usize,
    output: Type,
    cost: CostRange,
    names: BTreeSet<String>,
    regex_states: u64,
}

impl Drop for CompiledProgram {
    fn drop(&mut self) {
        let node = std::mem::replace(&mut self.node, plan::PlanNode::Const(Value::Null));
        stack::with_large_stack(|| drop(node));
    }
}

/// Parses, type-checks and plans the expression `source`, and estimates its cost.
///
/// # Errors
/// Returns the issues from the first stage that failed. Use [`format_issues`] to display them in cel-go's
/// format.
pub fn compile(env: &Env, source: &str) -> Result<Program, Vec<CompileIssue>> {
    stack::with_large_stack(|| compile_inner(env, source))
}

fn compile_inner(env: &Env, source: &str) -> Result<Program, Vec<CompileIssue>> {
    let source = Arc::new(issue::SourceText::new(source));
    let parser::ParsedExpr { expr, offsets } = parser::parse(&source, env.parser_options())?;
    let checked = checker::check(env, &source, expr, offsets)?;
    let issues = validate::validate(&checked, &source);
    if !issues.is_empty() {
        return Err(issues);
    }
    let cost = cost::estimate(&checked, env);
    let (node, slots, regex_states) = plan::plan(&checked, env.folds_constants()).map_err(|err| {
        let issue = CompileIssue::without_position(&source, err.to_string());
        vec![CompileIssue { stage: CompileStage::Instantiate, ..issue }]
    })?;
    let mut names = BTreeSet::new();
    checked.expr.walk(&mut |expr| {
        if let ast::ExprKind::Ident(name) = &expr.kind
            && matches!(checked.reference(expr.id), Some(checker::ResolvedReference::Variable))
        {
            names.insert(name.to_string());
        }
    });
    let output = checked.type_of(checked.expr.id).clone();
    Ok(Program(Arc::new(CompiledProgram { node, slots, output, cost, names, regex_states })))
}

impl Program {
    /// Returns the static type of the expression's result.
    pub fn output(&self) -> &Type {
        &self.0.output
    }
    /// Returns the estimated minimum and maximum cost of one evaluation, in CEL cost units.
    pub fn cost(&self) -> CostRange {
        self.0.cost
    }
    /// Returns the total [`go_regex::estimate_states`] of the regular expressions that the program holds. A caller
    /// that keeps many programs must limit the sum, because one program can take tens of megabytes.
    pub fn regex_states(&self) -> u64 {
        self.0.regex_states
    }
    /// Returns true if the expression refers to `variable`.
    pub fn references(&self, variable: &str) -> bool {
        self.0.names.contains(variable)
    }
    /// Returns the names of all variables that the expression refers to, including variables bound by macros.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.names.iter().map(String::as_str)
    }

    /// Evaluates the program with the variables in `activation`. The cost is deducted from `budget`, even if
    /// evaluation fails.
    ///
    /// # Errors
    /// Returns an [`EvalError`] if the expression fails at run time, exceeds the per-call cost limit or
    /// exhausts the budget.
    pub fn eval<'a>(
        &'a self,
        activation: &dyn Activation<'a>,
        budget: &mut CostBudget,
    ) -> Result<Value<'a>, EvalError> {
        self.eval_with_cost(activation, budget).0
    }

    /// Like [`Program::eval`], but also returns the cost of this evaluation.
    pub fn eval_with_cost<'a>(
        &'a self,
        activation: &dyn Activation<'a>,
        budget: &mut CostBudget,
    ) -> (Result<Value<'a>, EvalError>, u64) {
        let limit = budget.per_call.min(budget.remaining);
        let (outcome, cost, work) =
            eval::run(&self.0.node, self.0.slots, activation, eval::CostMeter::supervised(limit));
        // Otherwise a million evaluations with a low cost could each do a second of work.
        let charged = cost.max(work);
        let outcome = match outcome {
            Err(EvalError::CostLimitExceeded)
                if charged > budget.remaining && budget.remaining < budget.per_call =>
            {
                Err(EvalError::BudgetExhausted)
            }
            outcome => outcome,
        };
        budget.remaining = budget.remaining.saturating_sub(charged);
        (outcome, cost)
    }
}
