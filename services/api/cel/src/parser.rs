//! The parser: builds the syntax tree from tokens and expands macros.
//!
//! It is a single-pass operator-precedence parser with an explicit stack, so the call stack grows only with
//! bracket nesting, which is limited. Parsing stops at the first syntax error. Input that the grammar accepts
//! but the language forbids, such as a reserved word used as a name, is reported and parsing continues.

use std::sync::Arc;

use crate::ast::{Expr, ExprId, ExprKind, MapEntry, StructField, op};
use crate::issue::{CompileIssue, MAX_ISSUES, SourceText};
use crate::lexer::{SpannedToken, TokenKind, lex};
use crate::macros;
use crate::stack::ensure_stack;
use crate::unescape::unescape;
use crate::value::{CelString, Value};

/// Maximum length of an expression in code points, as in cel-go.
pub const MAX_SOURCE_CHARS: usize = 100_000;
/// Maximum nesting of brackets and of operators, as in cel-go.
const MAX_RECURSION: u16 = 250;
/// Maximum depth of the tree after macro expansion. Real expressions have a few dozen levels.
pub(crate) const MAX_DEPTH: u16 = 500;
/// Maximum number of nodes. `optMap` duplicates its target, so a chain of such calls grows exponentially.
const MAX_NODES: usize = 200_000;

const EXPR_START_TOKENS: &str = "'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER";

const RESERVED: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "package",
    "namespace",
    "null",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// Selects the optional macros.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParserOptions {
    /// Enables `cel.bind`, which is not part of the Kubernetes base environment.
    pub bindings: bool,
}

pub(crate) struct ParsedExpr {
    pub expr: Expr,
    /// Source offset of each node in code points, indexed by expression ID.
    pub offsets: Vec<u32>,
}

/// Signals that parsing cannot continue. The issue has already been recorded.
pub(crate) struct ParseAborted;

pub(crate) struct Parser<'s> {
    source: &'s Arc<SourceText>,
    tokens: Vec<SpannedToken<'s>>,
    next: usize,
    nesting: u16,
    offsets: Vec<u32>,
    issues: Vec<CompileIssue>,
    dialect: ParserOptions,
}

pub(crate) fn parse(
    source: &Arc<SourceText>,
    dialect: ParserOptions,
) -> Result<ParsedExpr, Vec<CompileIssue>> {
    let size = source.text.chars().count();
    if size > MAX_SOURCE_CHARS {
        let message =
            format!("expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARS}");
        return Err(vec![CompileIssue::without_position(source, message)]);
    }
    let (tokens, issues) = lex(source);
    let mut parser = Parser { source, tokens, next: 0, nesting: 0, offsets: vec![0], issues, dialect };
    let expr = parser.expr(false).and_then(|expr| {
        let left = parser.peek();
        if left.token == TokenKind::End {
            return Ok(expr);
        }
        let single = parser.tokens.get(parser.next + 1).is_none_or(|after| after.token == TokenKind::End);
        let kind = if single { "extraneous" } else { "mismatched" };
        Err(parser.syntax_error(left, format!("{kind} input '{}' expecting <EOF>", left.text)))
    });
    match expr {
        Ok(expr) if parser.issues.is_empty() => Ok(ParsedExpr { expr, offsets: parser.offsets }),
        _ => Err(parser.issues),
    }
}

/// Returns the precedence and function name of a binary operator. A higher level binds more tightly. `||`,
/// `&&` and the relations each have one level, as in the grammar.
fn precedence(symbol: &str) -> Option<(u8, &'static str)> {
    Some(match symbol {
        "||" => (1, op::OR),
        "&&" => (2, op::AND),
        "<" => (3, op::LESS),
        "<=" => (3, op::LESS_EQUALS),
        ">" => (3, op::GREATER),
        ">=" => (3, op::GREATER_EQUALS),
        "==" => (3, op::EQUALS),
        "!=" => (3, op::NOT_EQUALS),
        "in" => (3, op::IN),
        "+" => (4, op::ADD),
        "-" => (4, op::SUBTRACT),
        "*" => (5, op::MULTIPLY),
        "/" => (5, op::DIVIDE),
        "%" => (5, op::MODULO),
        _ => return None,
    })
}

struct PendingOperator {
    level: u8,
    function: &'static str,
    id: ExprId,
}

impl<'s> Parser<'s> {
    fn peek(&self) -> SpannedToken<'s> {
        self.tokens[self.next.min(self.tokens.len() - 1)]
    }
    fn is(&self, symbol: &str) -> bool {
        matches!(self.peek().token, TokenKind::Symbol(found) if found == symbol)
    }
    fn take(&mut self) -> SpannedToken<'s> {
        let lexeme = self.peek();
        self.next += 1;
        lexeme
    }
    fn eat(&mut self, symbol: &str) -> Option<SpannedToken<'s>> {
        self.is(symbol).then(|| self.take())
    }
    /// Consumes the required closing bracket or separator, or reports a syntax error.
    fn expect_symbol(&mut self, symbol: &str) -> Result<(), ParseAborted> {
        if self.eat(symbol).is_some() {
            return Ok(());
        }
        let found = self.peek();
        let after = self.tokens.get(self.next + 1).map(|after| after.token);
        let message = if found.token == TokenKind::End {
            format!("missing '{symbol}' at '<EOF>'")
        } else if matches!(after, Some(TokenKind::Symbol(next)) if next == symbol) {
            format!("extraneous input '{}' expecting '{symbol}'", found.text)
        } else {
            format!("mismatched input '{}' expecting '{symbol}'", found.text)
        };
        Err(self.syntax_error(found, message))
    }

    pub fn id_at(&mut self, offset: u32) -> ExprId {
        self.offsets.push(offset);
        ExprId::try_from(self.offsets.len() - 1).unwrap_or(ExprId::MAX)
    }
    pub fn offset_of(&self, id: ExprId) -> u32 {
        self.offsets.get(id as usize).copied().unwrap_or(0)
    }
    pub fn dialect(&self) -> ParserOptions {
        self.dialect
    }
    pub fn report(&mut self, offset: u32, message: impl Into<String>) {
        if self.issues.len() < MAX_ISSUES {
            self.issues.push(CompileIssue::at(self.source, offset, message));
        }
    }
    fn syntax_error(&mut self, at: SpannedToken<'s>, message: String) -> ParseAborted {
        self.report(at.at, format!("Syntax error: {message}"));
        ParseAborted
    }
    /// Creates a node. Fails if the tree has become too large.
    pub fn node(&mut self, id: ExprId, kind: ExprKind) -> Result<Expr, ParseAborted> {
        let expr = Expr::new(id, kind);
        if expr.depth > MAX_DEPTH || self.offsets.len() > MAX_NODES {
            self.issues.push(CompileIssue::without_position(self.source, "max recursion depth exceeded"));
            return Err(ParseAborted);
        }
        Ok(expr)
    }
    /// Like `node`, but also counts the node toward cel-go's recursion limit.
    fn counted_node(&mut self, id: ExprId, kind: ExprKind) -> Result<Expr, ParseAborted> {
        let mut expr = self.node(id, kind)?;
        self.count(&mut expr)?;
        Ok(expr)
    }
    fn count(&mut self, expr: &mut Expr) -> Result<(), ParseAborted> {
        expr.visits += 1;
        if expr.visits > MAX_RECURSION {
            self.issues.push(CompileIssue::without_position(self.source, "max recursion depth exceeded"));
            return Err(ParseAborted);
        }
        Ok(())
    }

    /// Parses an expression. If `may_close` is true, a closing parenthesis is also valid here, and error
    /// messages list it.
    fn expr(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        self.nesting += 1;
        if self.nesting > MAX_RECURSION {
            let message = format!("expression recursion limit exceeded: {MAX_RECURSION}");
            self.issues.push(CompileIssue::without_position(self.source, message));
            return Err(ParseAborted);
        }
        let expr = ensure_stack(|| self.conditional(may_close));
        self.nesting -= 1;
        expr
    }

    fn conditional(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let condition = self.binary(may_close)?;
        match self.eat("?") {
            None => Ok(condition),
            Some(mark) => {
                let id = self.id_at(mark.at);
                let truthy = self.binary(false)?;
                self.expect_symbol(":")?;
                let falsy = self.expr(false)?;
                let args = vec![condition, truthy, falsy];
                self.counted_node(id, ExprKind::Call { function: op::CONDITIONAL.into(), target: None, args })
            }
        }
    }

    fn binary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let mut operands = vec![self.unary(may_close)?];
        let mut pending: Vec<PendingOperator> = Vec::new();
        loop {
            let found = match self.peek().token {
                TokenKind::Symbol(symbol) => precedence(symbol),
                _ => None,
            };
            let level = found.map_or(0, |(level, _)| level);
            while let Some(top) = pending.last() {
                // A chain of `&&` or `||` stays on the stack until it ends, and is then balanced.
                let in_run = found.is_some_and(|(_, function)| level <= 2 && function == top.function);
                if top.level < level || in_run || (top.level == level && level == 0) {
                    break;
                }
                self.reduce(&mut operands, &mut pending)?;
            }
            let Some((level, function)) = found else { break };
            let at = self.take().at;
            let id = self.id_at(at);
            pending.push(PendingOperator { level, function, id });
            operands.push(self.unary(false)?);
        }
        operands.pop().ok_or(ParseAborted)
    }

    fn reduce(
        &mut self,
        operands: &mut Vec<Expr>,
        pending: &mut Vec<PendingOperator>,
    ) -> Result<(), ParseAborted> {
        let Some(last) = pending.last() else { return Ok(()) };
        let function = last.function;
        let run = match last.level {
            1 | 2 => pending.iter().rev().take_while(|one| one.function == function).count(),
            _ => 1,
        };
        let ids: Vec<ExprId> = pending.split_off(pending.len() - run).into_iter().map(|one| one.id).collect();
        let mut terms = operands.split_off(operands.len() - run - 1).into_iter();
        let whole = if run == 1 {
            let args: Vec<Expr> = terms.collect();
            let call = ExprKind::Call { function: function.into(), target: None, args };
            if matches!(function, op::AND | op::OR) {
                self.node(ids[0], call)?
            } else {
                self.counted_node(ids[0], call)?
            }
        } else {
            self.balance(&function.into(), &ids, &mut terms)?
        };
        operands.push(whole);
        Ok(())
    }

    /// Builds a balanced tree for a chain such as `a && b && c && d`.
    fn balance(
        &mut self,
        function: &Arc<str>,
        ids: &[ExprId],
        terms: &mut dyn Iterator<Item = Expr>,
    ) -> Result<Expr, ParseAborted> {
        if ids.is_empty() {
            return terms.next().ok_or(ParseAborted);
        }
        let mid = ids.len() / 2;
        let left = self.balance(function, &ids[..mid], terms)?;
        let right = self.balance(function, &ids[mid + 1..], terms)?;
        self.node(
            ids[mid],
            ExprKind::Call { function: function.clone(), target: None, args: vec![left, right] },
        )
    }

    fn unary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let first = self.peek();
        let function = match first.token {
            TokenKind::Symbol("!") => op::NOT,
            TokenKind::Symbol("-") => op::NEGATE,
            _ => {
                let primary = self.primary(may_close)?;
                return self.members(primary);
            }
        };
        let TokenKind::Symbol(symbol) = first.token else { return Err(ParseAborted) };
        let mut count = 0usize;
        while self.eat(symbol).is_some() {
            count += 1;
        }
        if symbol == "-" && count == 1 && matches!(self.peek().token, TokenKind::Int | TokenKind::Float) {
            let number = self.take();
            let literal = self.number(number, Some(first))?;
            return self.members(literal);
        }
        let operand = self.primary(false)?;
        let operand = self.members(operand)?;
        if count.is_multiple_of(2) {
            return Ok(operand);
        }
        let id = self.id_at(first.at);
        self.node(id, ExprKind::Call { function: function.into(), target: None, args: vec![operand] })
    }

    /// Parses the field selections, member calls and indexes that follow a value.
    fn members(&mut self, mut expr: Expr) -> Result<Expr, ParseAborted> {
        loop {
            if let Some(dot) = self.eat(".") {
                let optional = self.eat("?").is_some();
                let name = self.take();
                let field: Arc<str> = match name.token {
                    TokenKind::Ident if matches!(name.text, "true" | "false" | "null") => {
                        let message = format!("mismatched input '{}' expecting IDENTIFIER", name.text);
                        return Err(self.syntax_error(name, message));
                    }
                    TokenKind::Ident => name.text.into(),
                    TokenKind::Symbol("in") => {
                        return Err(self.syntax_error(name, "no viable alternative at input '.in'".into()));
                    }
                    // Upstream's environment does not enable backtick-quoted identifiers either.
                    TokenKind::EscapedIdent => {
                        self.report(name.at, "unsupported syntax: '`'");
                        "".into()
                    }
                    TokenKind::End => {
                        return Err(self.syntax_error(name, "no viable alternative at input '.'".into()));
                    }
                    _ => {
                        let message = format!("no viable alternative at input '.{}'", name.text);
                        return Err(self.syntax_error(name, message));
                    }
                };
                if optional {
                    let id = self.id_at(dot.at);
                    let field_id = self.id_at(name.at);
                    let field =
                        self.node(field_id, ExprKind::Literal(Value::String(CelString::Shared(field))))?;
                    let args = vec![expr, field];
                    expr = self
                        .node(id, ExprKind::Call { function: op::OPT_SELECT.into(), target: None, args })?;
                    self.count(&mut expr)?;
                } else if let Some(open) = if name.token == TokenKind::Ident { self.eat("(") } else { None } {
                    let id = self.id_at(open.at);
                    let args = self.args()?;
                    let visits = args.iter().map(|arg| arg.visits).max().unwrap_or(0).max(expr.visits);
                    expr = macros::expand(self, id, &field, Some(expr), args)?;
                    expr.visits = visits;
                    self.count(&mut expr)?;
                } else {
                    let id = self.id_at(dot.at);
                    expr = self
                        .counted_node(id, ExprKind::Select { operand: Box::new(expr), field, test: false })?;
                }
            } else if let Some(open) = self.eat("[") {
                let optional = self.eat("?").is_some();
                let id = self.id_at(open.at);
                let index = self.expr(false)?;
                self.expect_symbol("]")?;
                let function = if optional { op::OPT_INDEX } else { op::INDEX };
                expr = self.counted_node(
                    id,
                    ExprKind::Call { function: function.into(), target: None, args: vec![expr, index] },
                )?;
            } else {
                return Ok(expr);
            }
        }
    }

    fn args(&mut self) -> Result<Vec<Expr>, ParseAborted> {
        let mut args = Vec::new();
        if self.eat(")").is_some() {
            return Ok(args);
        }
        loop {
            args.push(self.expr(args.is_empty())?);
            if self.eat(",").is_none() {
                self.expect_symbol(")")?;
                return Ok(args);
            }
        }
    }

    fn primary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let first = self.take();
        match first.token {
            TokenKind::Int | TokenKind::Uint | TokenKind::Float => self.number(first, None),
            TokenKind::String | TokenKind::Bytes => self.text(first),
            TokenKind::Ident => self.name(first, None),
            TokenKind::Symbol(".") if self.peek().token == TokenKind::Ident => {
                let name = self.take();
                self.name(name, Some(first))
            }
            TokenKind::Symbol("(") => {
                let expr = self.expr(false)?;
                self.expect_symbol(")")?;
                Ok(expr)
            }
            TokenKind::Symbol("[") => self.list(first),
            TokenKind::Symbol("{") => self.map(first),
            _ => {
                self.next -= 1;
                Err(self.unexpected(first, may_close))
            }
        }
    }

    fn unexpected(&mut self, found: SpannedToken<'s>, may_close: bool) -> ParseAborted {
        let after = self.tokens.get(self.next + 1).map(|after| after.token);
        let next_starts_expr = matches!(
            after,
            Some(
                TokenKind::Int
                    | TokenKind::Uint
                    | TokenKind::Float
                    | TokenKind::String
                    | TokenKind::Bytes
                    | TokenKind::Ident
            ) | Some(TokenKind::Symbol("[" | "{" | "(" | "." | "-" | "!"))
        );
        let kind =
            if next_starts_expr && found.token != TokenKind::End { "extraneous" } else { "mismatched" };
        let starts = if may_close {
            EXPR_START_TOKENS.replace("'(', ", "'(', ')', ")
        } else {
            EXPR_START_TOKENS.to_owned()
        };
        self.syntax_error(found, format!("{kind} input '{}' expecting {{{starts}}}", found.text))
    }

    fn literal(&mut self, at: u32, value: Value<'static>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(at);
        self.node(id, ExprKind::Literal(value))
    }
    fn invalid_node(&mut self, at: u32, message: impl Into<String>) -> Result<Expr, ParseAborted> {
        self.report(at, message);
        let id = self.id_at(at);
        self.node(id, ExprKind::Invalid)
    }

    fn number(
        &mut self,
        number: SpannedToken<'s>,
        sign: Option<SpannedToken<'s>>,
    ) -> Result<Expr, ParseAborted> {
        let at = sign.map_or(number.at, |sign| sign.at);
        let minus = if sign.is_some() { "-" } else { "" };
        let (radix, digits) = match number.text.strip_prefix("0x") {
            Some(hex) => (16, hex),
            None => (10, number.text),
        };
        match number.token {
            TokenKind::Float => match format!("{minus}{}", number.text).parse::<f64>() {
                Ok(value) if value.is_finite() => self.literal(at, Value::Double(value)),
                _ => self.invalid_node(at, "invalid double literal"),
            },
            TokenKind::Uint => match u64::from_str_radix(digits.trim_end_matches(['u', 'U']), radix) {
                Ok(value) => self.literal(at, Value::Uint(value)),
                Err(_) => self.invalid_node(at, "invalid uint literal"),
            },
            _ => match i64::from_str_radix(&format!("{minus}{digits}"), radix) {
                Ok(value) => self.literal(at, Value::Int(value)),
                Err(_) => self.invalid_node(at, "invalid int literal"),
            },
        }
    }

    fn text(&mut self, found: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let is_bytes = found.token == TokenKind::Bytes;
        let raw_text = if is_bytes { &found.text[1..] } else { found.text };
        match unescape(raw_text, is_bytes) {
            Err(message) => self.invalid_node(found.at, message),
            Ok(bytes) if is_bytes => self.literal(found.at, Value::Bytes(bytes.into())),
            Ok(bytes) => match String::from_utf8(bytes) {
                Ok(text) => self.literal(found.at, Value::String(CelString::Shared(text.into()))),
                Err(_) => self.invalid_node(found.at, "unable to unescape string"),
            },
        }
    }

    /// Parses an identifier, a global call or a message literal.
    fn name(&mut self, name: SpannedToken<'s>, dot: Option<SpannedToken<'s>>) -> Result<Expr, ParseAborted> {
        let start = dot.map_or(name.at, |dot| dot.at);
        if dot.is_none() {
            let value = match name.text {
                "true" => Some(Value::Bool(true)),
                "false" => Some(Value::Bool(false)),
                "null" => Some(Value::Null),
                _ => None,
            };
            if let Some(value) = value {
                return self.literal(name.at, value);
            }
        }
        if let Some((full, open)) = self.message_name(name) {
            let id = self.id_at(open.at);
            let fields = self.fields()?;
            let full = if dot.is_some() { format!(".{full}") } else { full };
            return self.node(id, ExprKind::Struct { name: full.into(), fields });
        }
        let reserved = RESERVED.contains(&name.text);
        let raw_text: Arc<str> =
            if dot.is_some() { format!(".{}", name.text).into() } else { name.text.into() };
        if let Some(open) = self.eat("(") {
            let id = self.id_at(open.at);
            let args = self.args()?;
            if reserved {
                return self.invalid_node(start, format!("reserved identifier: {}", name.text));
            }
            return macros::expand(self, id, &raw_text, None, args);
        }
        if reserved {
            return self.invalid_node(start, format!("reserved identifier: {}", name.text));
        }
        let id = self.id_at(name.at);
        self.node(id, ExprKind::Ident(raw_text))
    }

    /// Looks ahead for `a.b.c {`, in which case the identifiers form a message type name.
    fn message_name(&mut self, first: SpannedToken<'s>) -> Option<(String, SpannedToken<'s>)> {
        let mut at = self.next;
        let mut full = first.text.to_owned();
        loop {
            let symbol = self.tokens.get(at)?;
            match symbol.token {
                TokenKind::Symbol("{") => {
                    let open = *symbol;
                    self.next = at + 1;
                    return Some((full, open));
                }
                TokenKind::Symbol(".") => {
                    let part = self.tokens.get(at + 1).filter(|part| part.token == TokenKind::Ident)?;
                    full.push('.');
                    full.push_str(part.text);
                    at += 2;
                }
                _ => return None,
            }
        }
    }

    fn list(&mut self, open: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(open.at);
        let (mut items, mut optional) = (Vec::new(), Vec::new());
        loop {
            // A trailing comma is allowed, even in an empty list.
            if self.is("]") || (self.peek().token == TokenKind::End && !items.is_empty()) {
                self.expect_symbol("]")?;
                break;
            }
            if items.is_empty() && self.eat(",").is_some() {
                self.expect_symbol("]")?;
                break;
            }
            optional.push(self.eat("?").is_some());
            items.push(self.expr(false)?);
            if self.eat(",").is_none() {
                self.expect_symbol("]")?;
                break;
            }
        }
        self.node(id, ExprKind::List { items, optional })
    }

    fn map(&mut self, open: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(open.at);
        let mut entries = Vec::new();
        loop {
            if self.is("}") || (self.peek().token == TokenKind::End && !entries.is_empty()) {
                self.expect_symbol("}")?;
                break;
            }
            if entries.is_empty() && self.eat(",").is_some() {
                self.expect_symbol("}")?;
                break;
            }
            let optional = self.eat("?").is_some();
            let key = self.expr(false)?;
            self.expect_symbol(":")?;
            let value = self.expr(false)?;
            entries.push(MapEntry { key, value, optional });
            if self.eat(",").is_none() {
                self.expect_symbol("}")?;
                break;
            }
        }
        self.node(id, ExprKind::Map(entries))
    }

    fn fields(&mut self) -> Result<Vec<StructField>, ParseAborted> {
        let mut fields = Vec::new();
        loop {
            if self.eat("}").is_some() {
                return Ok(fields);
            }
            if fields.is_empty() && self.eat(",").is_some() {
                self.expect_symbol("}")?;
                return Ok(fields);
            }
            let optional = self.eat("?").is_some();
            let name = self.take();
            match name.token {
                TokenKind::Ident => {}
                TokenKind::EscapedIdent => self.report(name.at, "unsupported syntax: '`'"),
                _ => {
                    let message = format!("mismatched input '{}' expecting IDENTIFIER", name.text);
                    return Err(self.syntax_error(name, message));
                }
            }
            let colon = self.peek();
            self.expect_symbol(":")?;
            let id = self.id_at(colon.at);
            let value = self.expr(false)?;
            fields.push(StructField { id, name: name.text.into(), value, optional });
            if self.eat(",").is_none() {
                self.expect_symbol("}")?;
                return Ok(fields);
            }
        }
    }
}
