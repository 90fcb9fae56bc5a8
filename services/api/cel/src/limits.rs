//! Upstream's limits (`k8s.io/apiserver/pkg/apis/cel/config.go` and apiextensions' validation).

/// Maximum cost of one evaluation. This corresponds to about 0.1 seconds.
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// Maximum total cost of all evaluations for one custom resource or one policy binding.
pub const RUNTIME_BUDGET: u64 = 10_000_000;
/// Maximum total cost of all match conditions of one webhook or policy, per object.
pub const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;
/// Maximum estimated cost of one validation rule.
pub const STATIC_LIMIT: u64 = 10_000_000;
/// Maximum total estimated cost of all rules in one version of a CustomResourceDefinition.
pub const STATIC_SCHEMA_LIMIT: u64 = 100_000_000;
/// Maximum length of the result of a `messageExpression`.
pub const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// Maximum request size, used to estimate sizes that the schema does not limit.
pub const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;

/// Returns the maximum number of values of at least `min_size` bytes that fit in one request.
pub fn max_cardinality(min_size: u64) -> u64 {
    MAX_REQUEST_BYTES / min_size.saturating_add(1)
}
