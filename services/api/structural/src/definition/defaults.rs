//! Validates the default values in a schema against that schema.
//!
//! Upstream: `apiserver/schema/defaulting/{validation,prune}.go` in `k8s.io/apiextensions-apiserver`.

use api_cel::CostBudget;
use api_machinery::{FieldError, FieldPath};
use serde_json::{Value, json};

use crate::bounds::{self, MAX_ERRORS, StepBudget};
use crate::metadata::{self, CoerceOptions};
use crate::prune::{METADATA, UnknownFields, prune};
use crate::rules::{self, RuleValidator};
use crate::schema::SchemaNode;
use crate::value;

/// The path from the enclosing resource to a default value.
#[derive(Clone, Copy)]
enum DefaultPath<'a> {
    Root,
    Key(&'a DefaultPath<'a>, &'a str),
    Item(&'a DefaultPath<'a>),
}

impl DefaultPath<'_> {
    /// Builds an object that contains only `value`, at this path.
    fn wrap(&self, value: Value) -> Value {
        match self {
            DefaultPath::Root => value,
            DefaultPath::Key(outer, key) => outer.wrap(json!({*key: value})),
            DefaultPath::Item(outer) => outer.wrap(json!([value])),
        }
    }
    /// Returns the value at this path in an object built by `wrap`.
    fn find<'v>(&self, whole: &'v Value) -> Option<&'v Value> {
        match self {
            DefaultPath::Root => Some(whole),
            DefaultPath::Key(outer, key) => outer.find(whole)?.get(key),
            DefaultPath::Item(outer) => outer.find(whole)?.get(0),
        }
    }
}

/// Validates all defaults in the structural schema of a resource.
pub(super) fn validate(at: &FieldPath, schema: &SchemaNode, pruned: bool, errors: &mut Vec<FieldError>) {
    let enclosing = EnclosingResource { schema, path: &DefaultPath::Root, in_metadata: false };
    DefaultsValidator { pruned, budget: rules::budget(), errors }.walk(at, schema, true, enclosing);
}

/// The resource that encloses a schema node.
#[derive(Clone, Copy)]
struct EnclosingResource<'a> {
    schema: &'a SchemaNode,
    path: &'a DefaultPath<'a>,
    /// True if the node is inside the resource's `metadata`, `apiVersion` or `kind`.
    in_metadata: bool,
}

struct DefaultsValidator<'a> {
    /// If true, defaults must not contain unknown fields.
    pruned: bool,
    /// The CEL cost budget shared by all defaults.
    budget: CostBudget,
    errors: &'a mut Vec<FieldError>,
}

impl DefaultsValidator<'_> {
    fn walk(&mut self, at: &FieldPath, schema: &SchemaNode, is_root: bool, enclosing: EnclosingResource<'_>) {
        if self.errors.len() >= MAX_ERRORS {
            return;
        }
        let embedded = is_root || schema.embedded_resource;
        let enclosing = match embedded {
            true => EnclosingResource { schema, path: &DefaultPath::Root, in_metadata: false },
            false => enclosing,
        };
        if let Some(default) = &schema.default {
            self.validate_default(&at.child("default"), default, schema, embedded, enclosing);
        }
        // `additionalProperties` is skipped. Defaults are not allowed there inside metadata, and elsewhere
        // they never apply to an absent value.
        if let Some(items) = schema.items() {
            let path = DefaultPath::Item(enclosing.path);
            self.walk(&at.child("items"), items, false, EnclosingResource { path: &path, ..enclosing });
        }
        for (key, property) in &schema.properties {
            let path = DefaultPath::Key(enclosing.path, key);
            let in_metadata = enclosing.in_metadata || (embedded && METADATA.contains(&key.as_str()));
            let enclosing = EnclosingResource { path: &path, in_metadata, ..enclosing };
            self.walk(&at.child("properties").key(key), property, false, enclosing);
        }
    }

    fn validate_default(
        &mut self,
        at: &FieldPath,
        default: &Value,
        schema: &SchemaNode,
        embedded: bool,
        enclosing: EnclosingResource<'_>,
    ) {
        let mut found = match enclosing.in_metadata {
            true => validate_in_metadata(at, default, enclosing),
            false => self.validate_outside_metadata(at, default, schema, embedded),
        };
        if found.is_empty() {
            found = value::validate(at, default, schema, None, &StepBudget::new());
        }
        if found.is_empty()
            && let Some(rules) = RuleValidator::from_schema(schema, embedded)
        {
            found = rules.validate(at, default, Some(default), None, &mut self.budget).errors;
            if found.is_empty() {
                // Rules with an optional `oldSelf` must also pass without an old value.
                found = rules.validate(at, default, None, None, &mut self.budget).errors;
            }
        }
        self.errors.extend(found);
    }

    fn validate_outside_metadata(
        &mut self,
        at: &FieldPath,
        default: &Value,
        schema: &SchemaNode,
        embedded: bool,
    ) -> Vec<FieldError> {
        let mut known = default.clone();
        let coerced = metadata::coerce(at, &mut known, schema, embedded, STRICT);
        if self.pruned {
            let mut pruned = default.clone();
            prune(&mut pruned, Some(schema), embedded, &mut UnknownFields::new(false));
            if pruned != *default {
                // The displayed value omits unknown metadata fields, because those are not an error.
                self.errors.push(at.invalid(bounds::truncate_value(&known), "must not have unknown fields"));
            }
        }
        let mut found = Vec::new();
        match coerced {
            Err(error) => found.push(error),
            Ok(_) => metadata::validate(at, default, schema, embedded, &mut found),
        }
        found
    }
}

const STRICT: CoerceOptions = CoerceOptions { drop_malformed: false, report_unknown: false };

/// Validates a default inside metadata by wrapping it in its enclosing object.
fn validate_in_metadata(
    at: &FieldPath,
    default: &Value,
    enclosing: EnclosingResource<'_>,
) -> Vec<FieldError> {
    let mut whole = enclosing.path.wrap(default.clone());
    if let Some(members) = whole.as_object_mut() {
        members.entry("kind").or_insert_with(|| "Validation".into());
        members.entry("apiVersion").or_insert_with(|| "validation/v1".into());
    }
    let invalid = |reason: String| {
        at.invalid(bounds::truncate_value(default), format!("must result in valid metadata: {reason}"))
    };
    let mut errors = Vec::new();
    match metadata::coerce(&FieldPath::default(), &mut whole, enclosing.schema, true, STRICT) {
        Err(error) => return vec![invalid(error.to_string())],
        Ok(_) => metadata::validate(&FieldPath::default(), &whole, enclosing.schema, true, &mut errors),
    }
    if errors.is_empty() { Vec::new() } else { vec![invalid(aggregate(&errors))] }
}

/// Joins several errors into one message.
fn aggregate(errors: &[FieldError]) -> String {
    let texts: Vec<String> = errors.iter().map(FieldError::to_string).collect();
    match texts.as_slice() {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}

/// Returns true if any default has fields that its schema does not declare.
pub(super) fn have_unknown_fields(schema: &SchemaNode) -> bool {
    unpruned(schema, schema, &DefaultPath::Root)
}

fn unpruned(schema: &SchemaNode, root: &SchemaNode, path: &DefaultPath<'_>) -> bool {
    if let Some(default) = &schema.default {
        let mut whole = path.wrap(default.clone());
        let lenient = CoerceOptions { drop_malformed: true, report_unknown: false };
        if metadata::coerce(&FieldPath::default(), &mut whole, root, true, lenient).is_ok() {
            prune(&mut whole, Some(root), true, &mut UnknownFields::new(false));
            if path.find(&whole) != Some(default) {
                return true;
            }
        }
    }
    schema.items().is_some_and(|items| unpruned(items, root, &DefaultPath::Item(path)))
        || schema
            .additional()
            .is_some_and(|additional| unpruned(additional, root, &DefaultPath::Key(path, "*")))
        || schema
            .properties
            .iter()
            .any(|(key, property)| unpruned(property, root, &DefaultPath::Key(path, key)))
}
