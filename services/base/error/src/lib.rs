//! Formats an error with its chain of causes. Every log call that reports an error uses [`chain`].
//!
//! Not here: messages for tenants. A cause can name the operator's hosts, files and databases.

use std::error::Error;
use std::fmt;

/// Returns a value that displays `error` and all of its causes on one line, separated by `": "`.
///
/// A cause is skipped if the message of its parent already includes its text, because many libraries both print a
/// cause and return it from [`Error::source`].
///
/// In a log call, write `error = %base_error::chain(&error)`. For an `anyhow::Error` or a `Box<dyn Error>`, pass
/// `&*error`.
///
/// ```
/// use std::{error::Error, fmt, io};
///
/// #[derive(Debug)]
/// struct SaveError(io::Error);
///
/// impl fmt::Display for SaveError {
///     fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
///         f.write_str("failed to save the snapshot")
///     }
/// }
///
/// impl Error for SaveError {
///     fn source(&self) -> Option<&(dyn Error + 'static)> {
///         Some(&self.0)
///     }
/// }
///
/// let error = SaveError(io::Error::other("disk is full"));
/// assert_eq!(base_error::chain(&error).to_string(), "failed to save the snapshot: disk is full");
/// ```
pub fn chain<E: Error + ?Sized>(error: &E) -> impl fmt::Display {
    fmt::from_fn(move |f| {
        let mut parent = error.to_string();
        f.write_str(&parent)?;
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            let message = cause.to_string();
            if !parent.contains(&message) {
                write!(f, ": {message}")?;
                // After a skipped cause, `parent` is kept: it includes the text of that cause.
                parent = message;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Layer(&'static str, Option<Box<Layer>>);

    impl fmt::Display for Layer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }

    impl Error for Layer {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            self.1.as_deref().map(|cause| cause as _)
        }
    }

    /// Formats an error that has these messages, outermost first.
    fn formatted(messages: &[&'static str]) -> String {
        let error = messages.iter().rev().fold(None, |cause, message| Some(Box::new(Layer(message, cause))));
        chain(&error.unwrap()).to_string()
    }

    #[test]
    fn joins_all_causes() {
        assert_eq!(formatted(&["save"]), "save");
        assert_eq!(formatted(&["save", "write", "disk is full"]), "save: write: disk is full");
    }

    #[test]
    fn skips_a_cause_that_its_parent_includes() {
        assert_eq!(formatted(&["save: write", "write"]), "save: write");
        assert_eq!(formatted(&["save: write", "write", "disk is full"]), "save: write: disk is full");
        assert_eq!(formatted(&["save: write: full", "write", "full"]), "save: write: full");
        assert_eq!(formatted(&["save", "write", "write"]), "save: write");
        assert_eq!(formatted(&["save", "", "disk is full"]), "save: disk is full");
    }

    #[test]
    fn accepts_a_boxed_error() {
        let error: Box<dyn Error + Send + Sync> = "disk is full".into();
        assert_eq!(chain(&*error).to_string(), "disk is full");
    }
}
