//! Compilation errors and their positions.
//!
//! They are formatted exactly as in cel-go, because users compare them and Kubernetes includes the full text
//! in field errors.

use std::fmt;
use std::sync::Arc;

/// Maximum number of issues reported for one expression. Further issues are dropped.
pub(crate) const MAX_ISSUES: usize = 100;
/// Source lines longer than this are not printed below the message.
const MAX_SNIPPET_BYTES: usize = 16_384;

/// The text of an expression and its line offsets. Offsets count code points, as in cel-go.
#[derive(Debug)]
pub(crate) struct SourceText {
    pub text: String,
    /// Code point offset at which each line begins.
    line_starts: Vec<u32>,
}

impl SourceText {
    pub fn new(text: &str) -> SourceText {
        let mut lines = vec![0];
        let mut offset = 0u32;
        for c in text.chars() {
            offset = offset.saturating_add(1);
            if c == '\n' {
                lines.push(offset);
            }
        }
        SourceText { text: text.to_owned(), line_starts: lines }
    }

    /// Converts a code point offset to a 1-based line and a 0-based column.
    pub fn line_and_column(&self, offset: u32) -> (i32, i32) {
        let line = self.line_starts.partition_point(|start| *start <= offset).max(1);
        let start = self.line_starts.get(line - 1).copied().unwrap_or(0);
        (i32::try_from(line).unwrap_or(i32::MAX), i32::try_from(offset - start).unwrap_or(i32::MAX))
    }
}

/// One compilation error. `Display` prints the message and the source line that it refers to.
#[derive(Debug, Clone)]
pub struct CompileIssue {
    /// 1-based line, or -1 if the issue has no position.
    pub line: i32,
    /// 0-based column, or -1 if the issue has no position.
    pub column: i32,
    pub message: String,
    pub stage: CompileStage,
    pub(crate) source: Arc<SourceText>,
}

/// The stage at which an expression was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompileStage {
    /// Parsing or type checking failed. Upstream reports "compilation failed: ", followed by the issues.
    Compile,
    /// Evaluating a constant failed. Upstream reports "program instantiation failed: ", followed by the
    /// message without a position.
    Instantiate,
}

impl CompileIssue {
    pub(crate) fn at(source: &Arc<SourceText>, offset: u32, message: impl Into<String>) -> CompileIssue {
        let (line, column) = source.line_and_column(offset);
        CompileIssue {
            line,
            column,
            message: message.into(),
            stage: CompileStage::Compile,
            source: source.clone(),
        }
    }
    /// Creates an issue that applies to the whole expression.
    pub(crate) fn without_position(source: &Arc<SourceText>, message: impl Into<String>) -> CompileIssue {
        CompileIssue {
            line: -1,
            column: -1,
            message: message.into(),
            stage: CompileStage::Compile,
            source: source.clone(),
        }
    }
}

impl fmt::Display for CompileIssue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.stage == CompileStage::Instantiate {
            return out.write_str(&self.message);
        }
        write!(out, "ERROR: <input>:{}:{}: {}", self.line, self.column + 1, self.message)?;
        let Some(snippet) = usize::try_from(self.line - 1)
            .ok()
            .and_then(|line_index| self.source.text.split('\n').nth(line_index))
        else {
            return Ok(());
        };
        if snippet.len() > MAX_SNIPPET_BYTES {
            return Ok(());
        }
        let snippet = snippet.replace('\t', " ");
        write!(out, "\n | {snippet}\n | ")?;
        let mut rest = snippet.chars();
        for c in rest.by_ref().take(usize::try_from(self.column).unwrap_or(0)) {
            out.write_str(if c.len_utf8() > 1 { "\u{ff0e}" } else { "." })?;
        }
        out.write_str(if rest.next().is_some_and(|c| c.len_utf8() > 1) { "\u{ff3e}" } else { "^" })
    }
}

/// Formats all issues with upstream's prefix, for example `compilation failed: ERROR: <input>:1:1: ...`.
pub fn format_issues(issues: &[CompileIssue]) -> String {
    let prefix = match issues.first().map(|issue| issue.stage) {
        Some(CompileStage::Instantiate) => "program instantiation failed",
        _ => "compilation failed",
    };
    format!("{prefix}: {}", join_issues(issues))
}

/// Formats all issues as cel-go does: sorted by position, separated by newlines and without a prefix.
pub fn join_issues(issues: &[CompileIssue]) -> String {
    let mut sorted: Vec<&CompileIssue> = issues.iter().collect();
    sorted.sort_by_key(|issue| (issue.line, issue.column));
    sorted.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}
