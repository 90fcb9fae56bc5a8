//! Macro expansion. A macro looks like a call, but the parser rewrites it before type checking.
//!
//! The macros are `has`, the standard comprehensions, their two-variable forms, `optMap`, `optFlatMap`,
//! `sortBy` and, if enabled, `cel.bind`. Every loop becomes a `Comprehension` with exactly cel-go's
//! structure, because both the estimated and the runtime cost count its parts.

use std::sync::Arc;

use crate::ast::{ACCUMULATOR, Comprehension, Expr, ExprId, ExprKind, op};
use crate::parser::{ParseAborted, Parser};
use crate::value::Value;

/// Internal variable names, the same as in cel-go. Expressions cannot refer to them.
const UNUSED: &str = "#unused";
const SORT_INPUT: &str = "@__sortBy_input__";

/// Internal name of the target in a chain of `optMap` calls.
const OPTIONAL_INPUT: &str = "@__optMap_input__";

/// Returns the expansion if the call is a macro, and the call itself otherwise. Invalid use of a macro is
/// reported and produces an `Invalid` node.
pub(crate) fn expand(
    parser: &mut Parser<'_>,
    id: ExprId,
    function: &Arc<str>,
    target: Option<Expr>,
    args: Vec<Expr>,
) -> Result<Expr, ParseAborted> {
    let mut expander = MacroExpander { offset: parser.offset_of(id), parser };
    match (&**function, target, args.len()) {
        ("has", None, 1) => expander.expand_has(args),
        ("all", Some(range), 2) => expander.expand_quantifier(range, args, Quantifier::All),
        ("exists", Some(range), 2) => expander.expand_quantifier(range, args, Quantifier::Exists),
        ("exists_one" | "existsOne", Some(range), 2) => {
            expander.expand_quantifier(range, args, Quantifier::One)
        }
        ("map", Some(range), 2 | 3) => expander.expand_map(range, args),
        ("filter", Some(range), 2) => expander.expand_filter(range, args),
        ("all", Some(range), 3) => expander.expand_quantifier(range, args, Quantifier::All),
        ("exists", Some(range), 3) => expander.expand_quantifier(range, args, Quantifier::Exists),
        ("existsOne" | "exists_one", Some(range), 3) => {
            expander.expand_quantifier(range, args, Quantifier::One)
        }
        ("transformList", Some(range), 3 | 4) => expander.expand_transform(range, args, TransformKind::List),
        ("transformMap", Some(range), 3 | 4) => expander.expand_transform(range, args, TransformKind::Map),
        ("transformMapEntry", Some(range), 3 | 4) => {
            expander.expand_transform(range, args, TransformKind::Entry)
        }
        ("optMap", Some(target), 2) => expander.expand_opt_map(target, args, true),
        ("optFlatMap", Some(target), 2) => expander.expand_opt_map(target, args, false),
        ("sortBy", Some(target), 2) => expander.expand_sort_by(target, args),
        ("bind", Some(target), 3)
            if expander.parser.options().bindings
                && matches!(&target.kind, ExprKind::Ident(name) if &**name == "cel") =>
        {
            expander.expand_bind(args)
        }
        (_, target, _) => {
            let target = target.map(Box::new);
            expander.parser.node(id, ExprKind::Call { function: function.clone(), target, args })
        }
    }
}

fn contains_binding(expr: &Expr) -> bool {
    let mut found = false;
    expr.walk(&mut |node| found |= matches!(&node.kind, ExprKind::Comprehension(fold) if fold.is_bind()));
    found
}

#[derive(Clone, Copy)]
enum Quantifier {
    All,
    Exists,
    One,
}

#[derive(Clone, Copy)]
enum TransformKind {
    List,
    Map,
    Entry,
}

struct MacroExpander<'p, 's> {
    parser: &'p mut Parser<'s>,
    offset: u32,
}

impl MacroExpander<'_, '_> {
    fn new_node(&mut self, kind: ExprKind) -> Result<Expr, ParseAborted> {
        let id = self.parser.id_at(self.offset);
        self.parser.node(id, kind)
    }
    fn literal(&mut self, value: Value<'static>) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::Literal(value))
    }
    fn ident(&mut self, name: &str) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::Ident(name.into()))
    }
    fn accu(&mut self) -> Result<Expr, ParseAborted> {
        self.ident(ACCUMULATOR)
    }
    fn call(&mut self, function: &str, args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::Call { function: function.into(), target: None, args })
    }
    fn member_call(&mut self, function: &str, target: Expr, args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::Call { function: function.into(), target: Some(Box::new(target)), args })
    }
    fn list(&mut self, items: Vec<Expr>) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::List { optional: vec![false; items.len()], items })
    }
    fn report_invalid(&mut self, id: ExprId, message: &str) -> Result<Expr, ParseAborted> {
        let offset = self.parser.offset_of(id);
        self.parser.report(offset, message);
        self.new_node(ExprKind::Invalid)
    }
    fn fold(&mut self, fold: Comprehension) -> Result<Expr, ParseAborted> {
        self.new_node(ExprKind::Comprehension(Box::new(fold)))
    }

    fn expand_has(&mut self, mut args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        let Some(arg) = args.pop() else { return Err(ParseAborted) };
        let id = arg.id;
        match arg.kind {
            ExprKind::Select { operand, field, test: false } => {
                self.new_node(ExprKind::Select { operand, field, test: true })
            }
            _ => self.report_invalid(id, "invalid argument to has() macro"),
        }
    }

    /// Returns the `count` iteration variables at the start of `args`. `not_ident_message` is the error for
    /// an argument that is not an identifier.
    fn iteration_variables(
        &mut self,
        args: &[Expr],
        count: usize,
        not_ident_message: &str,
    ) -> Result<Vec<Arc<str>>, (ExprId, String)> {
        let mut names: Vec<Arc<str>> = Vec::new();
        for arg in args.iter().take(count) {
            let ExprKind::Ident(name) = &arg.kind else { return Err((arg.id, not_ident_message.to_owned())) };
            if names.contains(name) {
                return Err((arg.id, format!("duplicate variable name: {name}")));
            }
            if &**name == "__result__" {
                return Err((arg.id, "iteration variable overwrites accumulator variable".to_owned()));
            }
            names.push(name.clone());
        }
        Ok(names)
    }

    fn expand_quantifier(
        &mut self,
        range: Expr,
        mut args: Vec<Expr>,
        kind: Quantifier,
    ) -> Result<Expr, ParseAborted> {
        let count = args.len() - 1;
        let names = match self.iteration_variables(&args, count, "argument must be a simple name") {
            Ok(names) => names,
            Err((id, message)) => return self.report_invalid(id, &message),
        };
        let Some(predicate) = args.pop() else { return Err(ParseAborted) };

        let (init, condition, step, result) = match kind {
            Quantifier::All => {
                let init = self.literal(Value::Bool(true))?;
                let accu = self.accu()?;
                let condition = self.call(op::NOT_STRICTLY_FALSE, vec![accu])?;
                let accu = self.accu()?;
                (init, condition, self.call(op::AND, vec![accu, predicate])?, self.accu()?)
            }
            Quantifier::Exists => {
                let init = self.literal(Value::Bool(false))?;
                let accu = self.accu()?;
                let not = self.call(op::NOT, vec![accu])?;
                let condition = self.call(op::NOT_STRICTLY_FALSE, vec![not])?;
                let accu = self.accu()?;
                (init, condition, self.call(op::OR, vec![accu, predicate])?, self.accu()?)
            }
            Quantifier::One => {
                let init = self.literal(Value::Int(0))?;
                let condition = self.literal(Value::Bool(true))?;
                let accu = self.accu()?;
                let one = self.literal(Value::Int(1))?;
                let incremented = self.call(op::ADD, vec![accu, one])?;
                let unchanged = self.accu()?;
                let step = self.call(op::CONDITIONAL, vec![predicate, incremented, unchanged])?;
                let accu = self.accu()?;
                let one = self.literal(Value::Int(1))?;
                (init, condition, step, self.call(op::EQUALS, vec![accu, one])?)
            }
        };

        self.build_loop(range, names, init, condition, step, result)
    }

    fn build_loop(
        &mut self,
        range: Expr,
        names: Vec<Arc<str>>,
        init: Expr,
        condition: Expr,
        step: Expr,
        result: Expr,
    ) -> Result<Expr, ParseAborted> {
        let mut names = names.into_iter();
        let Some(var) = names.next() else { return Err(ParseAborted) };
        let var2 = names.next();
        self.fold(Comprehension { range, var, var2, accu: ACCUMULATOR.into(), init, condition, step, result })
    }

    /// Builds the step `accu + [value]`, which is applied only if `filter` is true.
    fn append(&mut self, value: Expr, filter: Option<Expr>) -> Result<Expr, ParseAborted> {
        let accu = self.accu()?;
        let singleton = self.list(vec![value])?;
        let step = self.call(op::ADD, vec![accu, singleton])?;
        self.filtered(step, filter)
    }
    fn filtered(&mut self, step: Expr, filter: Option<Expr>) -> Result<Expr, ParseAborted> {
        match filter {
            None => Ok(step),
            Some(filter) => {
                let unchanged = self.accu()?;
                self.call(op::CONDITIONAL, vec![filter, step, unchanged])
            }
        }
    }

    fn expand_map(&mut self, range: Expr, mut args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        let names = match self.iteration_variables(&args, 1, "argument is not an identifier") {
            Ok(names) => names,
            Err((id, message)) => return self.report_invalid(id, &message),
        };
        let Some(transform) = args.pop() else { return Err(ParseAborted) };
        let filter = if args.len() == 2 { args.pop() } else { None };
        let init = self.list(Vec::new())?;
        let condition = self.literal(Value::Bool(true))?;
        let step = self.append(transform, filter)?;
        let result = self.accu()?;
        self.build_loop(range, names, init, condition, step, result)
    }

    fn expand_filter(&mut self, range: Expr, mut args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        let names = match self.iteration_variables(&args, 1, "argument is not an identifier") {
            Ok(names) => names,
            Err((id, message)) => return self.report_invalid(id, &message),
        };
        let (Some(predicate), Some(var)) = (args.pop(), args.pop()) else { return Err(ParseAborted) };
        let init = self.list(Vec::new())?;
        let condition = self.literal(Value::Bool(true))?;
        let step = self.append(var, Some(predicate))?;
        let result = self.accu()?;
        self.build_loop(range, names, init, condition, step, result)
    }

    fn expand_transform(
        &mut self,
        range: Expr,
        mut args: Vec<Expr>,
        kind: TransformKind,
    ) -> Result<Expr, ParseAborted> {
        let names = match self.iteration_variables(&args, 2, "argument must be a simple name") {
            Ok(names) => names,
            Err((id, message)) => return self.report_invalid(id, &message),
        };
        let Some(transform) = args.pop() else { return Err(ParseAborted) };
        let filter = if args.len() == 3 { args.pop() } else { None };

        let init = match kind {
            TransformKind::List => self.list(Vec::new())?,
            TransformKind::Map | TransformKind::Entry => self.new_node(ExprKind::Map(Vec::new()))?,
        };
        let condition = self.literal(Value::Bool(true))?;

        let step = match kind {
            TransformKind::List => self.append(transform, filter)?,
            TransformKind::Map => {
                let accu = self.accu()?;
                let key = self.ident(&names[0])?;
                let step = self.call(op::MAP_INSERT, vec![accu, key, transform])?;
                self.filtered(step, filter)?
            }
            TransformKind::Entry => {
                let accu = self.accu()?;
                let step = self.call(op::MAP_INSERT, vec![accu, transform])?;
                self.filtered(step, filter)?
            }
        };

        let result = self.accu()?;
        self.build_loop(range, names, init, condition, step, result)
    }

    /// Binds `name` to `value` in `body`, using a comprehension over an empty list whose accumulator is the
    /// value.
    fn build_binding(&mut self, name: Arc<str>, value: Expr, body: Expr) -> Result<Expr, ParseAborted> {
        let range = self.list(Vec::new())?;
        let condition = self.literal(Value::Bool(false))?;
        let step = self.ident(&name)?;
        let fold = Comprehension {
            range,
            var: UNUSED.into(),
            var2: None,
            accu: name,
            init: value,
            condition,
            step,
            result: body,
        };
        self.fold(fold)
    }

    fn expand_opt_map(
        &mut self,
        target: Expr,
        mut args: Vec<Expr>,
        wraps: bool,
    ) -> Result<Expr, ParseAborted> {
        let (Some(body), Some(var)) = (args.pop(), args.pop()) else { return Err(ParseAborted) };
        let ExprKind::Ident(name) = var.kind else {
            let macro_name = if wraps { "optMap" } else { "optFlatMap" };
            return self.report_invalid(
                var.id,
                &format!("{macro_name}() variable name must be a simple identifier"),
            );
        };

        // Like cel-go, the expansion contains its target twice. A chain would double with each call, so a target that
        // may itself be such an expansion is bound to a name instead.
        if !contains_binding(&target) {
            return self.build_opt_map(target, name, body, wraps);
        }
        let input = self.ident(OPTIONAL_INPUT)?;
        let mapped = self.build_opt_map(input, name, body, wraps)?;
        self.build_binding(OPTIONAL_INPUT.into(), target, mapped)
    }

    fn build_opt_map(
        &mut self,
        target: Expr,
        name: Arc<str>,
        body: Expr,
        wraps: bool,
    ) -> Result<Expr, ParseAborted> {
        let copy = self.copy(&target)?;
        let present = self.member_call("hasValue", target, Vec::new())?;
        let value = self.member_call("value", copy, Vec::new())?;
        let mut mapped = self.build_binding(name, value, body)?;
        if wraps {
            mapped = self.call("optional.of", vec![mapped])?;
        }
        let none = self.call("optional.none", Vec::new())?;
        self.call(op::CONDITIONAL, vec![present, mapped, none])
    }

    fn expand_sort_by(&mut self, target: Expr, args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        let names = match self.iteration_variables(&args, 1, "argument is not an identifier") {
            Ok(names) => names,
            Err((id, message)) => return self.report_invalid(id, &message),
        };
        drop(names);
        if matches!(target.kind, ExprKind::Literal(_) | ExprKind::Map(_) | ExprKind::Struct { .. }) {
            let message =
                "sortBy can only be applied to a list, identifier, comprehension, call or select expression";
            return self.report_invalid(target.id, message);
        }
        let input = self.ident(SORT_INPUT)?;
        let keys = self.expand_map(input, args)?;
        let input = self.ident(SORT_INPUT)?;
        let sorted = self.member_call("@sortByAssociatedKeys", input, vec![keys])?;
        self.build_binding(SORT_INPUT.into(), target, sorted)
    }

    fn expand_bind(&mut self, mut args: Vec<Expr>) -> Result<Expr, ParseAborted> {
        let (Some(body), Some(value), Some(var)) = (args.pop(), args.pop(), args.pop()) else {
            return Err(ParseAborted);
        };
        match var.kind {
            ExprKind::Ident(name) => self.build_binding(name, value, body),
            _ => self.report_invalid(var.id, "cel.bind() variable names must be simple identifiers"),
        }
    }

    /// Copies a subtree and assigns new IDs.
    fn copy(&mut self, expr: &Expr) -> Result<Expr, ParseAborted> {
        crate::stack::ensure_stack(|| self.copy_inner(expr))
    }
    fn copy_inner(&mut self, expr: &Expr) -> Result<Expr, ParseAborted> {
        let offset = self.parser.offset_of(expr.id);
        let id = self.parser.id_at(offset);
        let kind = match &expr.kind {
            ExprKind::Invalid | ExprKind::Literal(_) | ExprKind::Ident(_) => expr.kind.clone(),
            ExprKind::Select { operand, field, test } => {
                ExprKind::Select { operand: Box::new(self.copy(operand)?), field: field.clone(), test: *test }
            }
            ExprKind::Call { function, target, args } => ExprKind::Call {
                function: function.clone(),
                target: target.as_ref().map(|target| self.copy(target).map(Box::new)).transpose()?,
                args: self.copy_all(args)?,
            },
            ExprKind::List { items, optional } => {
                ExprKind::List { items: self.copy_all(items)?, optional: optional.clone() }
            }
            ExprKind::Map(entries) => {
                let mut copies = Vec::with_capacity(entries.len());
                for entry in entries {
                    let key = self.copy(&entry.key)?;
                    let value = self.copy(&entry.value)?;
                    copies.push(crate::ast::MapEntry { key, value, optional: entry.optional });
                }
                ExprKind::Map(copies)
            }
            ExprKind::Struct { name, fields } => {
                let mut copies = Vec::with_capacity(fields.len());
                for field in fields {
                    let offset = self.parser.offset_of(field.id);
                    copies.push(crate::ast::StructField {
                        id: self.parser.id_at(offset),
                        name: field.name.clone(),
                        value: self.copy(&field.value)?,
                        optional: field.optional,
                    });
                }
                ExprKind::Struct { name: name.clone(), fields: copies }
            }
            ExprKind::Comprehension(fold) => ExprKind::Comprehension(Box::new(Comprehension {
                range: self.copy(&fold.range)?,
                var: fold.var.clone(),
                var2: fold.var2.clone(),
                accu: fold.accu.clone(),
                init: self.copy(&fold.init)?,
                condition: self.copy(&fold.condition)?,
                step: self.copy(&fold.step)?,
                result: self.copy(&fold.result)?,
            })),
        };

        let mut copy = self.parser.node(id, kind)?;
        copy.visits = expr.visits;
        Ok(copy)
    }
    fn copy_all(&mut self, exprs: &[Expr]) -> Result<Vec<Expr>, ParseAborted> {
        exprs.iter().map(|expr| self.copy(expr)).collect()
    }
}
