//! One node of a CRD's schema, as its author wrote it.
//!
//! The same type represents structural nodes and the nodes inside `allOf`, `anyOf`, `oneOf` and `not`. The
//! `nonstructural` module checks which keywords are allowed where. The fields follow `JSONSchemaProps` in
//! `apiextensions.k8s.io/v1`.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use api_machinery::{FieldError, FieldPath, go};
use serde_json::{Map, Value};

use crate::pattern::LazyPattern;

/// Maximum nesting depth of a schema. Real schemas are far shallower, and requests are rejected at 100 levels
/// of JSON. The limit makes recursive traversals safe.
pub const MAX_DEPTH: usize = 100;

/// The schemas are boxed, because a node of the map has room for eleven of them and most objects have fewer.
pub(crate) type SchemasByName = BTreeMap<String, Box<SchemaNode>>;

/// The patterns of one schema by their text. Generated schemas repeat a few patterns many times, and each is
/// compiled only once.
type PatternsByText<'a> = RefCell<HashMap<&'a str, LazyPattern>>;

/// One node of a custom resource's OpenAPI v3 schema, with read-only access to its children and its
/// `x-kubernetes-*` extensions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SchemaNode {
    pub(crate) description: String,
    /// The `type` keyword. Empty if not set.
    pub(crate) kind: String,
    pub(crate) title: String,
    pub(crate) format: String,
    pub(crate) default: Option<Value>,
    pub(crate) example: Option<Value>,
    pub(crate) external_docs: Option<Value>,
    pub(crate) nullable: bool,

    pub(crate) items: Option<Box<SchemaNode>>,
    pub(crate) properties: SchemasByName,
    pub(crate) additional: Option<SchemaOrBool>,

    pub(crate) maximum: Option<f64>,
    pub(crate) exclusive_maximum: bool,
    pub(crate) minimum: Option<f64>,
    pub(crate) exclusive_minimum: bool,
    pub(crate) max_length: Option<i64>,
    pub(crate) min_length: Option<i64>,
    pub(crate) pattern: Option<LazyPattern>,
    pub(crate) max_items: Option<i64>,
    pub(crate) min_items: Option<i64>,
    pub(crate) unique_items: bool,
    pub(crate) multiple_of: Option<f64>,
    pub(crate) enumeration: Vec<Value>,
    pub(crate) max_properties: Option<i64>,
    pub(crate) min_properties: Option<i64>,
    pub(crate) required: Vec<String>,
    pub(crate) all_of: Vec<SchemaNode>,
    pub(crate) any_of: Vec<SchemaNode>,
    pub(crate) one_of: Vec<SchemaNode>,
    pub(crate) not: Option<Box<SchemaNode>>,

    /// `x-kubernetes-preserve-unknown-fields`. Only `true` is valid. `false` is kept so that validation can
    /// reject it.
    pub(crate) preserve_unknown: Option<bool>,
    pub(crate) embedded_resource: bool,
    pub(crate) int_or_string: bool,
    pub(crate) list_map_keys: Vec<String>,
    pub(crate) list_type: Option<String>,
    pub(crate) map_type: Option<String>,
    pub(crate) rules: Vec<ValidationRule>,

    /// JSON Schema keywords that custom resources may not use.
    pub(crate) unsupported: Option<Box<UnsupportedKeywords>>,
}

/// `additionalProperties`: either a schema or a boolean.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SchemaOrBool {
    pub allows: bool,
    pub schema: Option<Box<SchemaNode>>,
}

/// One entry of `x-kubernetes-validations`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ValidationRule {
    pub rule: String,
    pub message: String,
    pub message_expression: String,
    pub reason: Option<String>,
    pub field_path: String,
    pub optional_old_self: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UnsupportedKeywords {
    pub id: String,
    pub schema: String,
    pub reference: Option<String>,
    pub pattern_properties: SchemasByName,
    pub definitions: SchemasByName,
    /// `Some` if the keyword is present. Holds only the entries that are schemas.
    pub dependencies: Option<SchemasByName>,
    pub additional_items: Option<SchemaOrBool>,
    /// `items` given as a list of schemas.
    pub item_list: Vec<SchemaNode>,
}

/// `x-kubernetes-list-type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListType<'a> {
    Atomic,
    Set,
    /// Holds `x-kubernetes-list-map-keys`.
    Map(&'a [String]),
}

impl SchemaNode {
    /// Parses `JSONSchemaProps`. Keywords with the wrong JSON type are ignored, because decoding the CRD
    /// already rejects them.
    pub(crate) fn from_props(props: &Value) -> Result<SchemaNode, FieldError> {
        Ok(*read_node(props, 0, &PatternsByText::default())?)
    }

    // Accessors for server-side apply, printer columns and tables.

    pub fn property(&self, key: &str) -> Option<&SchemaNode> {
        self.properties.get(key).map(Box::as_ref)
    }
    /// Returns the properties, sorted by name.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &SchemaNode)> {
        self.properties.iter().map(|(key, schema)| (key.as_str(), &**schema))
    }
    /// Returns the `additionalProperties` schema, which applies to fields that `properties` does not declare.
    pub fn additional(&self) -> Option<&SchemaNode> {
        self.additional.as_ref()?.schema.as_deref()
    }
    /// Returns true if `additionalProperties` is `true` or a schema.
    pub fn allows_additional(&self) -> bool {
        self.additional.as_ref().is_some_and(|additional| additional.allows)
    }
    /// Returns the schema of the field `key`: its entry in `properties`, or else the `additionalProperties`
    /// schema.
    pub fn member(&self, key: &str) -> Option<&SchemaNode> {
        self.property(key).or_else(|| self.additional())
    }
    pub fn items(&self) -> Option<&SchemaNode> {
        self.items.as_deref()
    }
    /// Returns the list type. A missing or unknown type means atomic.
    pub fn list_type(&self) -> ListType<'_> {
        match self.list_type.as_deref() {
            Some("set") => ListType::Set,
            Some("map") => ListType::Map(&self.list_map_keys),
            _ => ListType::Atomic,
        }
    }
    pub fn is_map_atomic(&self) -> bool {
        self.map_type.as_deref() == Some("atomic")
    }
    pub fn preserves_unknown(&self) -> bool {
        self.preserve_unknown == Some(true)
    }
    pub fn is_embedded_resource(&self) -> bool {
        self.embedded_resource
    }
    pub fn is_int_or_string(&self) -> bool {
        self.int_or_string
    }
    pub fn default_value(&self) -> Option<&Value> {
        self.default.as_ref()
    }
    /// `object`, `array`, `string`, `integer`, `number` or `boolean`.
    pub fn type_name(&self) -> Option<&str> {
        Some(self.kind.as_str()).filter(|kind| !kind.is_empty())
    }
    /// Returns the `format` of a string or number. Empty if not set.
    pub fn format(&self) -> &str {
        &self.format
    }

    // Traversal.

    /// Returns a copy with only the value validations and junctors, without the type and children.
    pub(crate) fn clone_restrictions(&self) -> SchemaNode {
        SchemaNode {
            format: self.format.clone(),
            maximum: self.maximum,
            exclusive_maximum: self.exclusive_maximum,
            minimum: self.minimum,
            exclusive_minimum: self.exclusive_minimum,
            max_length: self.max_length,
            min_length: self.min_length,
            pattern: self.pattern.clone(),
            max_items: self.max_items,
            min_items: self.min_items,
            unique_items: self.unique_items,
            multiple_of: self.multiple_of,
            enumeration: self.enumeration.clone(),
            max_properties: self.max_properties,
            min_properties: self.min_properties,
            all_of: self.all_of.clone(),
            any_of: self.any_of.clone(),
            one_of: self.one_of.clone(),
            not: self.not.clone(),
            ..SchemaNode::default()
        }
    }

    /// Returns true if `predicate` is true for this node or any descendant, including those in junctors and
    /// unsupported keywords.
    pub(crate) fn any(&self, predicate: &mut dyn FnMut(&SchemaNode) -> bool) -> bool {
        if predicate(self) {
            return true;
        }
        let additional = self.additional.iter().filter_map(|additional| additional.schema.as_deref());
        let properties = self.properties.values().map(Box::as_ref);
        let children = self.items.as_deref().into_iter().chain(properties).chain(additional);
        let junctors = self.all_of.iter().chain(&self.any_of).chain(&self.one_of).chain(self.not.as_deref());
        if children.chain(junctors).any(|child| child.any(predicate)) {
            return true;
        }
        let Some(keywords) = self.unsupported.as_deref() else { return false };
        let additional_items =
            keywords.additional_items.iter().filter_map(|additional| additional.schema.as_deref());
        let named = keywords.pattern_properties.values().chain(keywords.definitions.values());
        let dependencies = keywords.dependencies.iter().flat_map(BTreeMap::values);
        additional_items
            .chain(named.chain(dependencies).map(Box::as_ref))
            .chain(&keywords.item_list)
            .any(|child| child.any(predicate))
    }
}

impl ValidationRule {
    /// Formats the rule for error messages, with fields in upstream's order.
    pub(crate) fn to_go_json(&self) -> String {
        let text = |text: &str| Value::from(text).to_string();
        let reason = self.reason.as_deref().map(Value::from).unwrap_or_default();
        let optional = self.optional_old_self.map(Value::from).unwrap_or_default();
        go::escape_json(&format!(
            r#"{{"Rule":{},"Message":{},"MessageExpression":{},"Reason":{reason},"FieldPath":{},"OptionalOldSelf":{optional}}}"#,
            text(&self.rule),
            text(&self.message),
            text(&self.message_expression),
            text(&self.field_path),
        ))
    }
    /// Returns the text that identifies the rule in errors: its message, or else its expression.
    pub(crate) fn name(&self) -> &str {
        if self.message.is_empty() { self.rule.trim() } else { self.message.trim() }
    }
}

/// Keeps its stack frame small, because it recurses as deeply as a request may nest.
fn read_node<'a>(
    props: &'a Value,
    depth: usize,
    patterns: &PatternsByText<'a>,
) -> Result<Box<SchemaNode>, FieldError> {
    let mut schema = Box::<SchemaNode>::default();
    let Value::Object(props) = props else { return Ok(schema) };
    if depth > MAX_DEPTH {
        return Err(too_deep());
    }
    let reader = PropsReader { props, depth, patterns };
    reader.read_leaf_keywords(&mut schema);
    reader.read_subschema("items", &mut schema.items)?;
    reader.read_subschema("not", &mut schema.not)?;
    reader.read_subschema_map("properties", &mut schema.properties)?;
    reader.read_subschema_list("allOf", &mut schema.all_of)?;
    reader.read_subschema_list("anyOf", &mut schema.any_of)?;
    reader.read_subschema_list("oneOf", &mut schema.one_of)?;
    reader.read_schema_or_bool("additionalProperties", &mut schema.additional)?;
    if UNSUPPORTED_KEYWORDS.iter().any(|key| props.contains_key(*key))
        || props.get("items").is_some_and(Value::is_array)
    {
        schema.unsupported = reader.read_unsupported()?;
    }
    Ok(schema)
}

const UNSUPPORTED_KEYWORDS: [&str; 7] =
    ["id", "$schema", "$ref", "patternProperties", "definitions", "dependencies", "additionalItems"];

#[cold]
fn too_deep() -> FieldError {
    FieldPath::new("openAPIV3Schema")
        .invalid_without_value(format!("schemas may be nested at most {MAX_DEPTH} levels deep"))
}

fn read_rule(value: &Value) -> ValidationRule {
    let text = |key: &str| value.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    ValidationRule {
        rule: text("rule"),
        message: text("message"),
        message_expression: text("messageExpression"),
        reason: value.get("reason").and_then(Value::as_str).map(str::to_owned),
        field_path: text("fieldPath"),
        optional_old_self: value.get("optionalOldSelf").and_then(Value::as_bool),
    }
}

struct PropsReader<'a, 'p> {
    props: &'a Map<String, Value>,
    depth: usize,
    patterns: &'p PatternsByText<'a>,
}

impl<'a> PropsReader<'a, '_> {
    fn text(&self, key: &str) -> String {
        self.optional_text(key).unwrap_or_default()
    }
    fn optional_text(&self, key: &str) -> Option<String> {
        self.props.get(key)?.as_str().map(str::to_owned)
    }
    fn flag(&self, key: &str) -> bool {
        self.props.get(key).and_then(Value::as_bool).unwrap_or_default()
    }
    fn float(&self, key: &str) -> Option<f64> {
        self.props.get(key)?.as_f64()
    }
    fn integer(&self, key: &str) -> Option<i64> {
        self.props.get(key)?.as_i64()
    }
    /// Treats `null` as absent.
    fn json(&self, key: &str) -> Option<Value> {
        self.props.get(key).filter(|value| !value.is_null()).cloned()
    }
    fn list(&self, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.props.get(key).and_then(Value::as_array).into_iter().flatten()
    }
    fn texts(&self, key: &str) -> Vec<String> {
        self.list(key).filter_map(Value::as_str).map(str::to_owned).collect()
    }
    fn pattern(&self) -> Option<LazyPattern> {
        let props: &'a Map<String, Value> = self.props;
        let text = props.get("pattern")?.as_str().filter(|text| !text.is_empty())?;
        Some(
            self.patterns
                .borrow_mut()
                .entry(text)
                .or_insert_with(|| LazyPattern::new(text.to_owned()))
                .clone(),
        )
    }
    /// Reads the keywords that contain no subschemas.
    #[inline(never)]
    fn read_leaf_keywords(&self, schema: &mut SchemaNode) {
        schema.description = self.text("description");
        schema.kind = self.text("type");
        schema.title = self.text("title");
        schema.format = self.text("format");
        schema.default = self.json("default");
        schema.example = self.json("example");
        schema.external_docs = self.json("externalDocs");
        schema.nullable = self.flag("nullable");

        schema.maximum = self.float("maximum");
        schema.exclusive_maximum = self.flag("exclusiveMaximum");
        schema.minimum = self.float("minimum");
        schema.exclusive_minimum = self.flag("exclusiveMinimum");
        schema.max_length = self.integer("maxLength");
        schema.min_length = self.integer("minLength");
        schema.pattern = self.pattern();
        schema.max_items = self.integer("maxItems");
        schema.min_items = self.integer("minItems");
        schema.unique_items = self.flag("uniqueItems");
        schema.multiple_of = self.float("multipleOf");
        schema.enumeration = self.list("enum").cloned().collect();
        schema.max_properties = self.integer("maxProperties");
        schema.min_properties = self.integer("minProperties");
        schema.required = self.texts("required");

        schema.preserve_unknown =
            self.props.get("x-kubernetes-preserve-unknown-fields").and_then(Value::as_bool);
        schema.embedded_resource = self.flag("x-kubernetes-embedded-resource");
        schema.int_or_string = self.flag("x-kubernetes-int-or-string");
        schema.list_map_keys = self.texts("x-kubernetes-list-map-keys");
        schema.list_type = self.optional_text("x-kubernetes-list-type");
        schema.map_type = self.optional_text("x-kubernetes-map-type");
        schema.rules = self.list("x-kubernetes-validations").map(read_rule).collect();
    }

    fn read_subschema(&self, key: &str, target: &mut Option<Box<SchemaNode>>) -> Result<(), FieldError> {
        if let Some(props @ Value::Object(_)) = self.props.get(key) {
            *target = Some(read_node(props, self.depth + 1, self.patterns)?);
        }
        Ok(())
    }
    fn read_subschema_list(&self, key: &str, target: &mut Vec<SchemaNode>) -> Result<(), FieldError> {
        for props in self.list(key) {
            target.push(*read_node(props, self.depth + 1, self.patterns)?);
        }
        Ok(())
    }
    fn read_subschema_map(&self, key: &str, target: &mut SchemasByName) -> Result<(), FieldError> {
        for (name, props) in self.props.get(key).and_then(Value::as_object).into_iter().flatten() {
            target.insert(name.clone(), read_node(props, self.depth + 1, self.patterns)?);
        }
        Ok(())
    }
    fn read_schema_or_bool(&self, key: &str, target: &mut Option<SchemaOrBool>) -> Result<(), FieldError> {
        match self.props.get(key) {
            Some(Value::Bool(allows)) => *target = Some(SchemaOrBool { allows: *allows, schema: None }),
            Some(props @ Value::Object(_)) => {
                *target = Some(SchemaOrBool {
                    allows: true,
                    schema: Some(read_node(props, self.depth + 1, self.patterns)?),
                });
            }
            _ => {}
        }
        Ok(())
    }
    #[inline(never)]
    fn read_unsupported(&self) -> Result<Option<Box<UnsupportedKeywords>>, FieldError> {
        let mut keywords = Box::<UnsupportedKeywords>::default();
        keywords.id = self.text("id");
        keywords.schema = self.text("$schema");
        keywords.reference = self.optional_text("$ref");
        self.read_subschema_map("patternProperties", &mut keywords.pattern_properties)?;
        self.read_subschema_map("definitions", &mut keywords.definitions)?;
        if let Some(Value::Object(members)) = self.props.get("dependencies") {
            let schemas = keywords.dependencies.insert(BTreeMap::new());
            for (name, props) in members.iter().filter(|(_, props)| props.is_object()) {
                schemas.insert(name.clone(), read_node(props, self.depth + 1, self.patterns)?);
            }
        }
        self.read_schema_or_bool("additionalItems", &mut keywords.additional_items)?;
        self.read_subschema_list("items", &mut keywords.item_list)?;
        Ok(Some(keywords).filter(|keywords| **keywords != UnsupportedKeywords::default()))
    }
}
