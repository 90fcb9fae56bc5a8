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
/// Maximum number of nodes after macro expansion: two for each character of the longest expression.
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
    options: ParserOptions,
}

pub(crate) fn parse(
    source: &Arc<SourceText>,
    options: ParserOptions,
) -> Result<ParsedExpr, Vec<CompileIssue>> {
    let size = source.text.chars().count();
    if size > MAX_SOURCE_CHARS {
        let message =
            format!("expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARS}");
        return Err(vec![CompileIssue::without_position(source, message)]);
    }
    let (tokens, issues) = lex(source);
    let mut parser = Parser { source, tokens, next: 0, nesting: 0, offsets: vec![0], issues, options };
    let expr = parser.parse_expr(false).and_then(|expr| {
        let trailing = parser.peek();
        if trailing.token == TokenKind::End {
            return Ok(expr);
        }
        let is_last_token =
            parser.tokens.get(parser.next + 1).is_none_or(|after| after.token == TokenKind::End);
        let kind = if is_last_token { "extraneous" } else { "mismatched" };
        Err(parser.syntax_error(trailing, format!("{kind} input '{}' expecting <EOF>", trailing.text)))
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
    fn is_at_symbol(&self, symbol: &str) -> bool {
        matches!(self.peek().token, TokenKind::Symbol(actual) if actual == symbol)
    }
    fn take(&mut self) -> SpannedToken<'s> {
        let lexeme = self.peek();
        self.next += 1;
        lexeme
    }
    fn eat(&mut self, symbol: &str) -> Option<SpannedToken<'s>> {
        self.is_at_symbol(symbol).then(|| self.take())
    }
    /// Consumes the required closing bracket or separator, or reports a syntax error.
    fn expect_symbol(&mut self, symbol: &str) -> Result<(), ParseAborted> {
        if self.eat(symbol).is_some() {
            return Ok(());
        }
        let actual = self.peek();
        let after = self.tokens.get(self.next + 1).map(|after| after.token);
        let message = if actual.token == TokenKind::End {
            format!("missing '{symbol}' at '<EOF>'")
        } else if matches!(after, Some(TokenKind::Symbol(next)) if next == symbol) {
            format!("extraneous input '{}' expecting '{symbol}'", actual.text)
        } else {
            format!("mismatched input '{}' expecting '{symbol}'", actual.text)
        };
        Err(self.syntax_error(actual, message))
    }

    pub fn id_at(&mut self, offset: u32) -> ExprId {
        self.offsets.push(offset);
        ExprId::try_from(self.offsets.len() - 1).unwrap_or(ExprId::MAX)
    }
    pub fn offset_of(&self, id: ExprId) -> u32 {
        self.offsets.get(id as usize).copied().unwrap_or(0)
    }
    pub fn options(&self) -> ParserOptions {
        self.options
    }
    pub fn report(&mut self, offset: u32, message: impl Into<String>) {
        if self.issues.len() < MAX_ISSUES {
            self.issues.push(CompileIssue::at(self.source, offset, message));
        }
    }
    fn syntax_error(&mut self, token: SpannedToken<'s>, message: String) -> ParseAborted {
        self.report(token.offset, format!("Syntax error: {message}"));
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
        self.count_recursion_level(&mut expr)?;
        Ok(expr)
    }
    fn count_recursion_level(&mut self, expr: &mut Expr) -> Result<(), ParseAborted> {
        expr.visits += 1;
        if expr.visits > MAX_RECURSION {
            self.issues.push(CompileIssue::without_position(self.source, "max recursion depth exceeded"));
            return Err(ParseAborted);
        }
        Ok(())
    }

    /// Parses an expression. If `may_close` is true, a closing parenthesis is also valid here, and error
    /// messages list it.
    fn parse_expr(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        self.nesting += 1;
        if self.nesting > MAX_RECURSION {
            let message = format!("expression recursion limit exceeded: {MAX_RECURSION}");
            self.issues.push(CompileIssue::without_position(self.source, message));
            return Err(ParseAborted);
        }
        let expr = ensure_stack(|| self.parse_conditional(may_close));
        self.nesting -= 1;
        expr
    }

    fn parse_conditional(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let condition = self.parse_binary(may_close)?;
        match self.eat("?") {
            None => Ok(condition),
            Some(mark) => {
                let id = self.id_at(mark.offset);
                let truthy = self.parse_binary(false)?;
                self.expect_symbol(":")?;
                let falsy = self.parse_expr(false)?;
                let args = vec![condition, truthy, falsy];
                self.counted_node(id, ExprKind::Call { function: op::CONDITIONAL.into(), target: None, args })
            }
        }
    }

    fn parse_binary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let mut operands = vec![self.parse_unary(may_close)?];
        let mut pending: Vec<PendingOperator> = Vec::new();
        loop {
            let operator = match self.peek().token {
                TokenKind::Symbol(symbol) => precedence(symbol),
                _ => None,
            };
            let level = operator.map_or(0, |(level, _)| level);
            while let Some(top) = pending.last() {
                // A chain of `&&` or `||` stays on the stack until it ends, and is then balanced.
                let continues_chain =
                    operator.is_some_and(|(_, function)| level <= 2 && function == top.function);
                if top.level < level || continues_chain || (top.level == level && level == 0) {
                    break;
                }
                self.reduce(&mut operands, &mut pending)?;
            }
            let Some((level, function)) = operator else { break };
            let offset = self.take().offset;
            let id = self.id_at(offset);
            pending.push(PendingOperator { level, function, id });
            operands.push(self.parse_unary(false)?);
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
        let chain_len = match last.level {
            1 | 2 => pending.iter().rev().take_while(|operator| operator.function == function).count(),
            _ => 1,
        };
        let ids: Vec<ExprId> =
            pending.split_off(pending.len() - chain_len).into_iter().map(|operator| operator.id).collect();
        let mut terms = operands.split_off(operands.len() - chain_len - 1).into_iter();
        let combined = if chain_len == 1 {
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
        operands.push(combined);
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

    fn parse_unary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let first = self.peek();
        let function = match first.token {
            TokenKind::Symbol("!") => op::NOT,
            TokenKind::Symbol("-") => op::NEGATE,
            _ => {
                let primary = self.parse_primary(may_close)?;
                return self.parse_postfix(primary);
            }
        };

        let TokenKind::Symbol(symbol) = first.token else { return Err(ParseAborted) };
        let mut count = 0usize;
        while self.eat(symbol).is_some() {
            count += 1;
        }

        if symbol == "-" && count == 1 && matches!(self.peek().token, TokenKind::Int | TokenKind::Float) {
            let number = self.take();
            let literal = self.parse_number(number, Some(first))?;
            return self.parse_postfix(literal);
        }

        let operand = self.parse_primary(false)?;
        let operand = self.parse_postfix(operand)?;
        if count.is_multiple_of(2) {
            return Ok(operand);
        }
        let id = self.id_at(first.offset);
        self.node(id, ExprKind::Call { function: function.into(), target: None, args: vec![operand] })
    }

    /// Parses the field selections, member calls and indexes that follow a value.
    fn parse_postfix(&mut self, mut expr: Expr) -> Result<Expr, ParseAborted> {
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
                        self.report(name.offset, "unsupported syntax: '`'");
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
                    let id = self.id_at(dot.offset);
                    let field_id = self.id_at(name.offset);
                    let field =
                        self.node(field_id, ExprKind::Literal(Value::String(CelString::Shared(field))))?;
                    let args = vec![expr, field];
                    expr = self
                        .node(id, ExprKind::Call { function: op::OPT_SELECT.into(), target: None, args })?;
                    self.count_recursion_level(&mut expr)?;
                } else if let Some(open) = if name.token == TokenKind::Ident { self.eat("(") } else { None } {
                    let id = self.id_at(open.offset);
                    let args = self.parse_args()?;
                    let visits = args.iter().map(|arg| arg.visits).max().unwrap_or(0).max(expr.visits);
                    expr = macros::expand(self, id, &field, Some(expr), args)?;
                    expr.visits = visits;
                    self.count_recursion_level(&mut expr)?;
                } else {
                    let id = self.id_at(dot.offset);
                    expr = self
                        .counted_node(id, ExprKind::Select { operand: Box::new(expr), field, test: false })?;
                }
            } else if let Some(open) = self.eat("[") {
                let optional = self.eat("?").is_some();
                let id = self.id_at(open.offset);
                let index = self.parse_expr(false)?;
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

    fn parse_args(&mut self) -> Result<Vec<Expr>, ParseAborted> {
        let mut args = Vec::new();
        if self.eat(")").is_some() {
            return Ok(args);
        }
        loop {
            args.push(self.parse_expr(args.is_empty())?);
            if self.eat(",").is_none() {
                self.expect_symbol(")")?;
                return Ok(args);
            }
        }
    }

    fn parse_primary(&mut self, may_close: bool) -> Result<Expr, ParseAborted> {
        let first = self.take();
        match first.token {
            TokenKind::Int | TokenKind::Uint | TokenKind::Float => self.parse_number(first, None),
            TokenKind::String | TokenKind::Bytes => self.parse_quoted_literal(first),
            TokenKind::Ident => self.parse_name(first, None),
            TokenKind::Symbol(".") if self.peek().token == TokenKind::Ident => {
                let name = self.take();
                self.parse_name(name, Some(first))
            }
            TokenKind::Symbol("(") => {
                let expr = self.parse_expr(false)?;
                self.expect_symbol(")")?;
                Ok(expr)
            }
            TokenKind::Symbol("[") => self.parse_list(first),
            TokenKind::Symbol("{") => self.parse_map(first),
            _ => {
                self.next -= 1;
                Err(self.unexpected_token_error(first, may_close))
            }
        }
    }

    fn unexpected_token_error(&mut self, actual: SpannedToken<'s>, may_close: bool) -> ParseAborted {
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
            if next_starts_expr && actual.token != TokenKind::End { "extraneous" } else { "mismatched" };
        let starts = if may_close {
            EXPR_START_TOKENS.replace("'(', ", "'(', ')', ")
        } else {
            EXPR_START_TOKENS.to_owned()
        };
        self.syntax_error(actual, format!("{kind} input '{}' expecting {{{starts}}}", actual.text))
    }

    fn literal(&mut self, offset: u32, value: Value<'static>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(offset);
        self.node(id, ExprKind::Literal(value))
    }
    fn invalid_node(&mut self, offset: u32, message: impl Into<String>) -> Result<Expr, ParseAborted> {
        self.report(offset, message);
        let id = self.id_at(offset);
        self.node(id, ExprKind::Invalid)
    }

    fn parse_number(
        &mut self,
        number: SpannedToken<'s>,
        sign: Option<SpannedToken<'s>>,
    ) -> Result<Expr, ParseAborted> {
        let offset = sign.map_or(number.offset, |sign| sign.offset);
        let minus = if sign.is_some() { "-" } else { "" };
        let (radix, digits) = match number.text.strip_prefix("0x") {
            Some(hex) => (16, hex),
            None => (10, number.text),
        };
        match number.token {
            TokenKind::Float => match format!("{minus}{}", number.text).parse::<f64>() {
                Ok(value) if value.is_finite() => self.literal(offset, Value::Double(value)),
                _ => self.invalid_node(offset, "invalid double literal"),
            },
            TokenKind::Uint => match u64::from_str_radix(digits.trim_end_matches(['u', 'U']), radix) {
                Ok(value) => self.literal(offset, Value::Uint(value)),
                Err(_) => self.invalid_node(offset, "invalid uint literal"),
            },
            _ => match i64::from_str_radix(&format!("{minus}{digits}"), radix) {
                Ok(value) => self.literal(offset, Value::Int(value)),
                Err(_) => self.invalid_node(offset, "invalid int literal"),
            },
        }
    }

    fn parse_quoted_literal(&mut self, token: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let is_bytes = token.token == TokenKind::Bytes;
        let raw_text = if is_bytes { &token.text[1..] } else { token.text };
        match unescape(raw_text, is_bytes) {
            Err(message) => self.invalid_node(token.offset, message),
            Ok(bytes) if is_bytes => self.literal(token.offset, Value::Bytes(bytes.into())),
            Ok(bytes) => match String::from_utf8(bytes) {
                Ok(text) => self.literal(token.offset, Value::String(CelString::Shared(text.into()))),
                Err(_) => self.invalid_node(token.offset, "unable to unescape string"),
            },
        }
    }

    /// Parses an identifier, a global call or a message literal.
    fn parse_name(
        &mut self,
        name: SpannedToken<'s>,
        dot: Option<SpannedToken<'s>>,
    ) -> Result<Expr, ParseAborted> {
        let start = dot.map_or(name.offset, |dot| dot.offset);
        if dot.is_none() {
            let value = match name.text {
                "true" => Some(Value::Bool(true)),
                "false" => Some(Value::Bool(false)),
                "null" => Some(Value::Null),
                _ => None,
            };
            if let Some(value) = value {
                return self.literal(name.offset, value);
            }
        }

        if let Some((full_name, open)) = self.message_name(name) {
            let id = self.id_at(open.offset);
            let fields = self.parse_struct_fields()?;
            let full_name = if dot.is_some() { format!(".{full_name}") } else { full_name };
            return self.node(id, ExprKind::Struct { name: full_name.into(), fields });
        }

        let reserved = RESERVED.contains(&name.text);
        let raw_text: Arc<str> =
            if dot.is_some() { format!(".{}", name.text).into() } else { name.text.into() };
        if let Some(open) = self.eat("(") {
            let id = self.id_at(open.offset);
            let args = self.parse_args()?;
            if reserved {
                return self.invalid_node(start, format!("reserved identifier: {}", name.text));
            }
            return macros::expand(self, id, &raw_text, None, args);
        }

        if reserved {
            return self.invalid_node(start, format!("reserved identifier: {}", name.text));
        }
        let id = self.id_at(name.offset);
        self.node(id, ExprKind::Ident(raw_text))
    }

    /// Looks ahead for `a.b.c {`, in which case the identifiers form a message type name.
    fn message_name(&mut self, first: SpannedToken<'s>) -> Option<(String, SpannedToken<'s>)> {
        let mut index = self.next;
        let mut full_name = first.text.to_owned();
        loop {
            let symbol = self.tokens.get(index)?;
            match symbol.token {
                TokenKind::Symbol("{") => {
                    let open = *symbol;
                    self.next = index + 1;
                    return Some((full_name, open));
                }
                TokenKind::Symbol(".") => {
                    let part = self.tokens.get(index + 1).filter(|part| part.token == TokenKind::Ident)?;
                    full_name.push('.');
                    full_name.push_str(part.text);
                    index += 2;
                }
                _ => return None,
            }
        }
    }

    fn parse_list(&mut self, open: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(open.offset);
        let mut items = Vec::new();
        let mut optional = Vec::new();
        loop {
            // A trailing comma is allowed, even in an empty list.
            if self.is_at_symbol("]") || (self.peek().token == TokenKind::End && !items.is_empty()) {
                self.expect_symbol("]")?;
                break;
            }
            if items.is_empty() && self.eat(",").is_some() {
                self.expect_symbol("]")?;
                break;
            }
            optional.push(self.eat("?").is_some());
            items.push(self.parse_expr(false)?);
            if self.eat(",").is_none() {
                self.expect_symbol("]")?;
                break;
            }
        }
        self.node(id, ExprKind::List { items, optional })
    }

    fn parse_map(&mut self, open: SpannedToken<'s>) -> Result<Expr, ParseAborted> {
        let id = self.id_at(open.offset);
        let mut entries = Vec::new();
        loop {
            if self.is_at_symbol("}") || (self.peek().token == TokenKind::End && !entries.is_empty()) {
                self.expect_symbol("}")?;
                break;
            }
            if entries.is_empty() && self.eat(",").is_some() {
                self.expect_symbol("}")?;
                break;
            }
            let optional = self.eat("?").is_some();
            let key = self.parse_expr(false)?;
            self.expect_symbol(":")?;
            let value = self.parse_expr(false)?;
            entries.push(MapEntry { key, value, optional });
            if self.eat(",").is_none() {
                self.expect_symbol("}")?;
                break;
            }
        }
        self.node(id, ExprKind::Map(entries))
    }

    fn parse_struct_fields(&mut self) -> Result<Vec<StructField>, ParseAborted> {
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
                TokenKind::EscapedIdent => self.report(name.offset, "unsupported syntax: '`'"),
                _ => {
                    let message = format!("mismatched input '{}' expecting IDENTIFIER", name.text);
                    return Err(self.syntax_error(name, message));
                }
            }

            let colon = self.peek();
            self.expect_symbol(":")?;
            let id = self.id_at(colon.offset);
            let value = self.parse_expr(false)?;
            fields.push(StructField { id, name: name.text.into(), value, optional });

            if self.eat(",").is_none() {
                self.expect_symbol("}")?;
                return Ok(fields);
            }
        }
    }
}
