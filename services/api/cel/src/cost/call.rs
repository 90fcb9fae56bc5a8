//! Cost estimates for function calls. They come from the cel-go extensions, the Kubernetes libraries
//! (`k8s.io/apiserver/pkg/cel/library/cost.go`, by function name) and the standard library (by overload).

use super::range::{CostRange, SizeRange, fixed};
use super::{CostEstimator, CostNode, EntrySize, is_logic};
use crate::ast::{Expr, ExprKind, op};
use crate::runtime_cost::{
    AUTHZ_CHECK_COST, LIST_CREATE_COST, REGEX_FACTOR, STRING_FACTOR, STRUCT_CREATE_COST,
};
use crate::types::Type;
use crate::value::Value;

pub(super) struct CallEstimate {
    pub cost: CostRange,
    pub size: Option<SizeRange>,
}

fn cost_only(cost: CostRange) -> Option<CallEstimate> {
    Some(CallEstimate { cost, size: None })
}
fn cost_and_size(cost: CostRange, size: SizeRange) -> Option<CallEstimate> {
    Some(CallEstimate { cost, size: Some(size) })
}

/// Size of an IP address in bytes.
const IP_ADDRESS_SIZE: SizeRange = SizeRange { min: 4, max: 16 };
/// Maximum length of the regular expression of a named format, as assumed in estimates.
const MAX_FORMAT_REGEX_LEN: f64 = 128.0;
/// Maximum length of the name of a named format.
const MAX_FORMAT_NAME_LEN: u64 = 64;

impl<'c> CostEstimator<'c> {
    pub(super) fn overload(
        &mut self,
        expr: &'c Expr,
        function: &str,
        overload: &str,
        target: Option<&CostNode<'c>>,
        args: &[CostNode<'c>],
        costs: &[CostRange],
    ) -> CallEstimate {
        let args_cost = costs.iter().fold(fixed(0), |sum, cost| sum.add(*cost));
        let own = self
            .extension(overload, target, args)
            .or_else(|| self.kubernetes(function, overload, target, args));
        if let Some(own) = own {
            return CallEstimate { cost: own.cost.add(args_cost), size: own.size };
        }
        self.standard(expr, function, overload, target, args, costs, args_cost)
    }

    /// Returns the computed size, as cel-go does. Declared sizes were already applied when the node was
    /// built.
    fn computed_size(node: &CostNode<'c>) -> SizeRange {
        node.computed.unwrap_or(SizeRange::UNKNOWN)
    }

    fn kubernetes(
        &self,
        function: &str,
        overload: &str,
        target: Option<&CostNode<'c>>,
        args: &[CostNode<'c>],
    ) -> Option<CallEstimate> {
        let traversal_cost =
            |node: &CostNode<'c>, times: f64| self.size_of(node).factor(times * STRING_FACTOR);
        match function {
            "check" => cost_only(fixed(AUTHZ_CHECK_COST)),
            "serviceAccount"
            | "path"
            | "group"
            | "resource"
            | "subresource"
            | "namespace"
            | "name"
            | "allowed"
            | "reason"
            | "error"
            | "errored"
            | "masked"
            | "prefixLength"
            | "family"
            | "isUnspecified"
            | "isLoopback"
            | "isLinkLocalMulticast"
            | "isLinkLocalUnicast"
            | "isGlobalUnicast"
            | "format.named"
            | "sign"
            | "asInteger"
            | "isInteger"
            | "asApproximateFloat"
            | "isGreaterThan"
            | "isLessThan"
            | "compareTo"
            | "add"
            | "sub"
            | "major"
            | "minor"
            | "patch"
            | "getScheme"
            | "getHostname"
            | "getHost"
            | "getPort"
            | "getEscapedPath"
            | "getQuery" => cost_only(fixed(1)),
            "fieldSelector" | "labelSelector" => {
                let length = self.size_of(args.first()?);
                let requirements = length.factor(0.5).factor((LIST_CREATE_COST + STRUCT_CREATE_COST) as f64);
                cost_only(fixed(LIST_CREATE_COST).add(length.factor(STRING_FACTOR)).add(requirements))
            }
            "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => {
                let target = target?;
                let size = self.size_of(target);
                let Some(elements) = self.elements(target) else {
                    return cost_only(size.factor(STRING_FACTOR));
                };
                let mut each = fixed(1);
                if matches!(elements.ty, Type::String | Type::Bytes) {
                    each = each.add(traversal_cost(&elements, 1.0));
                }
                cost_only(size.times_cost(each))
            }
            "url" | "jsonpatch.escapeKey" => {
                cost_and_size(traversal_cost(args.first()?, 1.0), self.size_of(args.first()?))
            }
            "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                cost_and_size(traversal_cost(target?, 1.0), self.size_of(target?))
            }
            "replace" => {
                let [old, new, ..] = args else { return None };
                let size = size_after_replace(self.size_of(target?), self.size_of(old), self.size_of(new));
                cost_and_size(traversal_cost(target?, 2.0), size)
            }
            "split" => {
                let mut max = self.size_of(target?).max;
                if let Some(Expr { kind: ExprKind::Literal(Value::Int(limit)), .. }) =
                    args.get(1).and_then(|arg| arg.expr)
                {
                    max = *limit as u64;
                }
                cost_and_size(traversal_cost(target?, 2.0), SizeRange { min: 0, max })
            }
            "join" => {
                let target = target?;
                let count = self.size_of(target);
                let mut size = match self.elements(target) {
                    Some(elements) => count.times(self.size_of(&elements)),
                    None => SizeRange::fixed(0),
                };
                if let Some(separator) = args.first() {
                    let between =
                        SizeRange { min: count.min.saturating_sub(1), max: count.max.saturating_sub(1) };
                    size = size.add(self.size_of(separator).times(between));
                }
                cost_and_size(size.factor(STRING_FACTOR), size)
            }
            "find" | "findAll" => {
                let text = self.size_of(target?);
                let pattern = self.size_of(args.first()?).factor(REGEX_FACTOR);
                let read = text.add(SizeRange::fixed(1)).factor(STRING_FACTOR);
                cost_and_size(read.times(pattern), SizeRange { min: 0, max: text.max })
            }
            "ip" if overload == "cidr_ip" => cost_only(fixed(1)),
            "cidr" | "isIP" | "isCIDR" | "ip" | "quantity" | "isQuantity" | "semver" | "isSemver" => {
                cost_only(traversal_cost(args.first()?, 1.0))
            }
            "ip.isCanonical" => cost_only(traversal_cost(args.first()?, 2.0)),
            "containsIP" | "containsCIDR" => {
                let arg = args.first()?;
                let mut cost = IP_ADDRESS_SIZE.add(IP_ADDRESS_SIZE).factor(STRING_FACTOR);
                if function == "containsCIDR" {
                    cost = cost.add(IP_ADDRESS_SIZE.factor(STRING_FACTOR)).add(fixed(1));
                }
                if overload.ends_with("_string") {
                    cost = cost.add(traversal_cost(arg, 1.0));
                }
                cost_only(cost)
            }
            "validate" => {
                cost_only(traversal_cost(args.first()?, 1.0).factor(MAX_FORMAT_REGEX_LEN * REGEX_FACTOR))
            }
            op::EQUALS => self.kubernetes_equality(args),
            _ => None,
        }
    }

    fn kubernetes_equality(&self, args: &[CostNode<'c>]) -> Option<CallEstimate> {
        let [one, two] = args else { return None };
        let (Type::Opaque(name), Type::Opaque(other)) = (&one.ty, &two.ty) else { return None };
        if name != other {
            return None;
        }
        match *name {
            "kubernetes.NamedFormat" => {
                cost_only(CostRange { min: 1, max: MAX_FORMAT_NAME_LEN }.factor(STRING_FACTOR))
            }
            // Upstream takes both sizes from the right-hand side.
            "kubernetes.URL" => {
                let max = two.computed.map_or(1, |size| size.max);
                cost_only(CostRange { min: 1, max }.factor(STRING_FACTOR))
            }
            _ => cost_only(fixed(1)),
        }
    }

    fn extension(
        &self,
        overload: &str,
        target: Option<&CostNode<'c>>,
        args: &[CostNode<'c>],
    ) -> Option<CallEstimate> {
        let allocating = |factor: f64, size: SizeRange| {
            cost_and_size(size.factor(factor).add(fixed(1 + LIST_CREATE_COST)), size)
        };
        let int = |node: &CostNode<'c>, otherwise: u64| match node.expr.map(|expr| &expr.kind) {
            Some(ExprKind::Literal(Value::Int(value))) => u64::try_from(*value).unwrap_or(0),
            _ => otherwise,
        };
        match overload {
            "list_slice" => {
                let [start, end] = args else { return None };
                let max = self.size_of(target?).max;
                // The subtraction also wraps around in upstream, which produces a huge cost.
                allocating(1.0, SizeRange::fixed(int(end, max).wrapping_sub(int(start, 0))))
            }
            "lists_range" => allocating(1.0, SizeRange::fixed(int(args.first()?, u64::MAX))),
            "list_reverse" => allocating(1.0, self.size_of(target?)),
            "list_flatten" | "list_flatten_int" => {
                let depth = args.first().map_or(1, |depth| int(depth, u64::MAX));
                allocating(depth as f64, self.size_of(target?))
            }
            "list_distinct" => {
                let size = self.size_of(target?);
                allocating(2.0, size.times(size))
            }
            "list_sets_contains_list" | "list_sets_intersects_list" | "list_sets_equivalent_list" => {
                let [one, two] = args else { return None };
                let times = if overload == "list_sets_equivalent_list" { 2.0 } else { 1.0 };
                cost_only(self.size_of(one).times(self.size_of(two)).factor(times).add(fixed(1)))
            }
            _ => {
                let keys = match (overload.ends_with("_sort"), overload.ends_with("_sortByAssociatedKeys")) {
                    (true, _) => target?,
                    (_, true) => args.first()?,
                    _ => return None,
                };
                let text = overload.starts_with("list_string_") || overload.starts_with("list_bytes_");
                let size = self.size_of(keys);
                allocating(if text { 2.0 + STRING_FACTOR } else { 2.0 }, size.times(size))
            }
        }
    }

    #[allow(clippy::too_many_arguments)]
    fn standard(
        &mut self,
        expr: &'c Expr,
        function: &str,
        overload: &str,
        target: Option<&CostNode<'c>>,
        args: &[CostNode<'c>],
        costs: &[CostRange],
        args_cost: CostRange,
    ) -> CallEstimate {
        let with =
            |cost: CostRange, size: Option<SizeRange>| CallEstimate { cost: cost.add(args_cost), size };
        if is_logic(function)
            && let [one, two] = costs
        {
            // With short-circuiting, only the first operand may be evaluated.
            return CallEstimate { cost: CostRange { min: one.min, max: one.add(*two).max }, size: None };
        }
        match (overload, target, args) {
            ("conditional", _, [_, truthy, falsy]) => {
                let size = Self::computed_size(truthy).union(Self::computed_size(falsy));
                let entry = self.union_entry_size(truthy, falsy);
                self.set_entry(expr, entry);
                let [condition, truthy, falsy] = costs else { return with(fixed(1), None) };
                CallEstimate { cost: condition.add(truthy.union(*falsy)), size: Some(size) }
            }
            ("string_format", Some(target), _) => {
                with(Self::computed_size(target).factor(STRING_FACTOR), None)
            }
            ("string_to_bytes", _, [arg]) => {
                let size = Self::computed_size(arg);
                let result = SizeRange { min: size.min, max: size.max.wrapping_mul(4) };
                with(size.factor(STRING_FACTOR), Some(result))
            }
            ("bytes_to_string", _, [arg]) => {
                let size = Self::computed_size(arg);
                with(size.factor(STRING_FACTOR), Some(SizeRange { min: size.min / 4, max: size.max }))
            }
            ("strings_quote", _, [arg]) => {
                let size = Self::computed_size(arg);
                let max = size.max.wrapping_mul(2).wrapping_add(2);
                with(size.factor(STRING_FACTOR), Some(SizeRange { min: size.min.wrapping_add(2), max }))
            }
            ("starts_with_string" | "ends_with_string", _, [arg]) => {
                with(Self::computed_size(arg).factor(STRING_FACTOR), None)
            }
            ("in_list", _, [_, list]) => with(Self::computed_size(list).factor(1.0), None),
            ("matches_string", Some(target), [pattern]) => {
                let text = Self::computed_size(target).add(SizeRange::fixed(1)).factor(STRING_FACTOR);
                with(text.times(Self::computed_size(pattern).factor(REGEX_FACTOR)), None)
            }
            ("contains_string", Some(target), [part]) => {
                let text = Self::computed_size(target).factor(STRING_FACTOR);
                with(text.times(Self::computed_size(part).factor(STRING_FACTOR)), None)
            }
            ("add_string" | "add_bytes" | "add_list", _, [one, two]) => {
                let size = Self::computed_size(one).add(Self::computed_size(two));
                let entry = self.union_entry_size(one, two);
                self.set_entry(expr, entry);
                let cost = if overload == "add_list" { fixed(1) } else { size.factor(STRING_FACTOR) };
                with(cost, Some(size))
            }
            (
                "less_string"
                | "greater_string"
                | "less_equals_string"
                | "greater_equals_string"
                | "less_bytes"
                | "greater_bytes"
                | "less_equals_bytes"
                | "greater_equals_bytes"
                | "equals"
                | "not_equals",
                _,
                [one, two],
            ) => {
                let max = Self::computed_size(one).max.min(Self::computed_size(two).max);
                with(CostRange { min: u64::from(max > 0), max }.factor(STRING_FACTOR), None)
            }
            _ => with(fixed(1), None),
        }
    }

    fn union_entry_size(&self, one: &CostNode<'c>, two: &CostNode<'c>) -> Option<EntrySize> {
        EntrySize::union(self.entry(one.expr?), self.entry(two.expr?))
    }
}

/// Returns the size range of `text` after `old` is replaced by `new`.
fn size_after_replace(text: SizeRange, old: SizeRange, new: SizeRange) -> SizeRange {
    let (mut count, mut kept) = (SizeRange::fixed(0), SizeRange::fixed(0));
    if old.min == 0 {
        // The empty string matches before and after every character.
        count.max = text.max.saturating_add(1);
        kept.max = text.max;
    } else if new.max <= old.min {
        kept.max = text.max;
    } else {
        count.max = (text.max as f64 / old.min as f64).ceil() as u64;
    }
    if old.max == 0 {
        count.min = text.min.saturating_add(1);
        kept.min = text.min;
    } else if old.max <= new.min {
        kept.min = text.min;
    } else {
        count.min = (text.min as f64 / old.max as f64).ceil() as u64;
    }
    count.times(new).add(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_changes_the_length() {
        let size = |min, max| SizeRange { min, max };
        for (text, old, new, expected) in [
            (size(3, 3), size(0, 0), size(1, 1), size(7, 7)),
            (size(3, 3), size(1, 1), size(0, 0), size(0, 3)),
            (size(4, 4), size(2, 2), size(4, 4), size(4, 8)),
            (size(4, 4), size(0, 1), size(0, 2), size(0, 14)),
            (size(4, 4), size(1, 1), size(1, 2), size(4, 8)),
            (size(4, 4), size(1, 2), size(1, 1), size(2, 4)),
        ] {
            assert_eq!(size_after_replace(text, old, new), expected, "{text:?} {old:?} {new:?}");
        }
    }
}
