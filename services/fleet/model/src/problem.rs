//! The REST API's error format (RFC 9457), including the invalid fields of a request body.
//!
//! Not here: choosing the status code, which the manager does in its `problem.rs`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An error response (RFC 9457). The extension member `errors` lists invalid fields of the request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    pub status: u16,
    /// A human-readable explanation. It includes everything in `errors`.
    pub detail: String,
    /// The invalid fields of the request body. Absent if the error is not about the body.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldProblem>,
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.title, self.detail)
    }
}
impl std::error::Error for Problem {}

/// An invalid field of a request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(example = json!({"field": "/labels/team", "detail": "value \"a/b\": must be at most 63 letters, digits, '-', '_' and '.'"}))]
pub struct FieldProblem {
    /// JSON pointer (RFC 6901) to the field. Empty if the problem is with the whole body.
    pub field: String,
    pub detail: String,
}

impl FieldProblem {
    /// Creates a problem. `field` must already be a JSON pointer.
    pub fn new(field: impl Into<String>, detail: impl Into<String>) -> FieldProblem {
        FieldProblem { field: field.into(), detail: detail.into() }
    }

    /// Prefixes the field's pointer with `pointer`, the location of the enclosing value.
    pub fn nested_under(self, pointer: &str) -> FieldProblem {
        FieldProblem { field: format!("{pointer}{}", self.field), ..self }
    }

    /// Returns the name of the top-level field that contains this one.
    pub fn member(&self) -> Option<&str> {
        self.field.strip_prefix('/')?.split('/').next()
    }
}

impl std::fmt::Display for FieldProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.field.is_empty() {
            return f.write_str(&self.detail);
        }
        write!(f, "{}: {}", self.field, self.detail)
    }
}

/// Escapes `key` as one segment of a JSON pointer, including the leading slash.
pub fn pointer_step(key: &str) -> String {
    format!("/{}", key.replace('~', "~0").replace('/', "~1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_leads_to_the_field() {
        let document = serde_json::json!({"labels": {"example.com/a~b": 1}});
        let problem = FieldProblem::new(pointer_step("example.com/a~b"), "no").nested_under("/labels");
        assert_eq!(document.pointer(&problem.field), Some(&serde_json::json!(1)));
        assert_eq!(problem.to_string(), "/labels/example.com~1a~0b: no");
        for (field, member) in [("/labels/a", Some("labels")), ("/size", Some("size")), ("", None)] {
            assert_eq!(FieldProblem::new(field, "no").member(), member, "{field:?}");
        }
    }
}
