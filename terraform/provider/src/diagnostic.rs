//! Errors and warnings for the user: the problem, its location in the configuration, and how to fix it.

use std::fmt;

use fleet_model::confirmation::UnconfirmedChange;

use crate::proto;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    pub warning: bool,
    /// One line without a final period.
    pub summary: String,
    /// Full sentences. The last one tells the user how to fix the problem.
    pub detail: String,
    /// The attribute that the diagnostic refers to.
    pub attribute: Option<String>,
}

impl Diagnostic {
    pub fn error(summary: impl Into<String>, detail: impl Into<String>) -> Diagnostic {
        Diagnostic { warning: false, summary: summary.into(), detail: detail.into(), attribute: None }
    }

    pub fn warning(summary: impl Into<String>, detail: impl Into<String>) -> Diagnostic {
        Diagnostic { warning: true, ..Diagnostic::error(summary, detail) }
    }

    /// Returns the warning about a change of access that some replicas have not confirmed.
    pub fn unconfirmed(change: &UnconfirmedChange) -> Diagnostic {
        let detail = format!("The manager reports that {}. You need not apply again.", change.message);
        Diagnostic::warning("Not confirmed by all replicas", detail)
    }

    /// Attaches the diagnostic to an attribute.
    pub fn for_attribute(mut self, attribute: &str) -> Diagnostic {
        self.attribute = Some(attribute.to_owned());
        self
    }

    pub(crate) fn to_proto(&self) -> proto::Diagnostic {
        let severity = if self.warning {
            proto::diagnostic::Severity::Warning
        } else {
            proto::diagnostic::Severity::Error
        };
        proto::Diagnostic {
            severity: severity.into(),
            summary: self.summary.clone(),
            detail: self.detail.clone(),
            attribute: self.attribute.as_deref().map(path_to),
        }
    }
}

pub(crate) fn path_to(attribute: &str) -> proto::AttributePath {
    let selector = proto::attribute_path::step::Selector::AttributeName(attribute.to_owned());
    proto::AttributePath { steps: vec![proto::attribute_path::Step { selector: Some(selector) }] }
}

/// `attribute: summary: detail`, for tests and logs.
impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(attribute) = &self.attribute {
            write!(f, "{attribute}: ")?;
        }
        write!(f, "{}: {}", self.summary, self.detail)
    }
}
