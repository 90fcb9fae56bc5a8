//! The `pattern` keyword, with Go's regular expression syntax (`api_cel::go_regex`).

use std::fmt;
use std::sync::{Arc, OnceLock};

use api_cel::go_regex::{compile, match_steps};
use base_memory::SharedMemory;
use regex::Regex;

use crate::bounds::pattern_states;

/// A regular expression that is compiled on first use, because most fields of most schemas are never
/// validated.
#[derive(Clone)]
pub(crate) struct LazyPattern {
    text: String,
    states: u64,
    compiled: Arc<CompiledPattern>,
}

#[derive(Default)]
struct CompiledPattern {
    regex: OnceLock<Result<Regex, String>>,
    /// Set if clusters share the pattern's schema.
    memory: OnceLock<Arc<SharedMemory>>,
}

impl LazyPattern {
    pub fn new(text: String) -> LazyPattern {
        LazyPattern { states: pattern_states(&text), text, compiled: Arc::default() }
    }
    pub fn as_str(&self) -> &str {
        &self.text
    }
    pub fn is_compiled(&self) -> bool {
        self.compiled.regex.get().is_some()
    }
    /// Returns the estimated number of automaton states.
    pub fn states(&self) -> u64 {
        self.states
    }
    /// Returns the cost of matching `text`, in steps of `StepBudget`.
    pub fn steps_to_match(&self, text: &str) -> usize {
        usize::try_from(match_steps(self.states, text)).unwrap_or(usize::MAX)
    }
    /// Returns the cost of compiling the pattern, in steps of `StepBudget`.
    pub fn steps_to_compile(&self) -> usize {
        usize::try_from(self.states.saturating_mul(4)).unwrap_or(usize::MAX)
    }
    /// Makes the compiled expression a part of `memory`.
    pub fn set_shared_memory(&self, memory: &Arc<SharedMemory>) {
        self.compiled.memory.get_or_init(|| memory.clone());
    }
    pub fn compiled(&self) -> Result<&Regex, &str> {
        let build = || match self.compiled.memory.get() {
            Some(memory) => memory.grow(|| compile(&self.text)),
            None => compile(&self.text),
        };
        self.compiled.regex.get_or_init(build).as_ref().map_err(String::as_str)
    }
}

impl PartialEq for LazyPattern {
    fn eq(&self, other: &LazyPattern) -> bool {
        self.text == other.text
    }
}

impl fmt::Debug for LazyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({:?})", self.text)
    }
}
