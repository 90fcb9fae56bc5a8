//! Schemas of resources, data sources and the provider: their attributes, and the effect of changing each
//! one.
//!
//! A schema is data. [`plan`](crate::plan) uses it to plan changes, and `server` sends it to Terraform. Start
//! reading at [`Attribute`]. Each resource defines its schema in its own file.
//!
//! Not here: nested blocks. Nesting uses nested attributes, which protocol 6 introduced.

use std::collections::BTreeMap;

use crate::diagnostic::Diagnostic;
use crate::proto;
use crate::value::{AttributeMap, TerraformValue, ValueError};

#[derive(Debug)]
pub struct Schema {
    /// Markdown.
    pub description: &'static str,
    pub attributes: Vec<Attribute>,
}

#[derive(Debug)]
pub struct Attribute {
    pub name: &'static str,
    /// Markdown.
    pub description: &'static str,
    pub kind: AttributeType,
    pub source: AttributeSource,
    pub on_change: OnChange,
    pub sensitive: bool,
    /// Validates a known value and returns a message if it is invalid.
    pub check: Option<ValueValidator>,
    /// State attributes that are other references to the same object, such as its ID. Changing this attribute
    /// to one of their values never forces a replacement, regardless of [`OnChange`].
    pub same_as: &'static [&'static str],
    /// Returns true if a configured text (first) is another spelling of the text in the state (second).
    pub is_spelling_of: Option<fn(&str, &str) -> bool>,
    /// Terraform passes the value to create and update, and stores it in neither the plan nor the state.
    pub write_only: bool,
    /// The manager takes the value at creation and never returns it, so an import cannot know it. An imported
    /// resource has the [placeholder](Attribute::placeholder), which matches every configured value.
    pub unreadable: bool,
    /// An empty collection means something other than null.
    pub is_empty_significant: bool,
    /// Destroying a resource that always exists does not restore this attribute's default.
    pub is_kept_on_destroy: bool,
    /// While this member of a nested attribute is unset, the manager's value is not read into the state.
    pub is_ignored_if_unset: bool,
    /// The manager replaces this field instead of merging it, and takes no null. A patch has its whole value.
    pub is_sent_whole: bool,
    /// A manager of the previous release refuses this field, so its default is sent only to replace another value. It
    /// applies to an object that always exists.
    pub is_recent: bool,
}

pub type ValueValidator = fn(&TerraformValue) -> Result<(), String>;

#[derive(Debug)]
pub enum AttributeType {
    Bool,
    Number,
    Text,
    TextMap,
    TextList,
    /// An unordered set of texts.
    TextSet,
    /// One object.
    Single(Vec<Attribute>),
    /// An unordered set of objects.
    Set(Vec<Attribute>),
    /// A list of objects.
    List(Vec<Attribute>),
}

/// The source of an attribute's value.
#[derive(Debug, Clone, PartialEq)]
pub enum AttributeSource {
    Required,
    /// Null if it is not configured.
    Optional,
    /// This value if it is not configured.
    Default(TerraformValue),
    /// If it is not configured, the value is chosen at creation and then stays the same.
    OptionalComputed,
    /// Not configurable. The value stays the same for the life of the resource.
    Computed,
    /// Not configurable. The value may differ after every update.
    Volatile,
}

/// The effect on the resource when an attribute's planned value differs from its prior value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    InPlace,
    Replace,
    /// Fails with this message, because an implicit replacement would lose too much data.
    Reject(&'static str),
}

impl Attribute {
    pub fn new(name: &'static str, kind: AttributeType, description: &'static str) -> Attribute {
        Attribute {
            name,
            description,
            kind,
            source: AttributeSource::Optional,
            on_change: OnChange::InPlace,
            sensitive: false,
            check: None,
            same_as: &[],
            is_spelling_of: None,
            write_only: false,
            unreadable: false,
            is_empty_significant: false,
            is_kept_on_destroy: false,
            is_ignored_if_unset: false,
            is_sent_whole: false,
            is_recent: false,
        }
    }
    pub fn bool(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::Bool, description)
    }
    pub fn number(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::Number, description)
    }
    pub fn text(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::Text, description)
    }
    pub fn text_map(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::TextMap, description)
    }
    pub fn text_list(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::TextList, description)
    }
    pub fn text_set(name: &'static str, description: &'static str) -> Attribute {
        Attribute::new(name, AttributeType::TextSet, description)
    }
    pub fn single(name: &'static str, description: &'static str, attributes: Vec<Attribute>) -> Attribute {
        Attribute::new(name, AttributeType::Single(attributes), description)
    }
    pub fn set(name: &'static str, description: &'static str, attributes: Vec<Attribute>) -> Attribute {
        Attribute::new(name, AttributeType::Set(attributes), description)
    }
    pub fn required(mut self) -> Attribute {
        self.source = AttributeSource::Required;
        self
    }
    pub fn default(mut self, value: impl Into<TerraformValue>) -> Attribute {
        self.source = AttributeSource::Default(value.into());
        self
    }
    pub fn optional_computed(mut self) -> Attribute {
        self.source = AttributeSource::OptionalComputed;
        self
    }
    pub fn computed(mut self) -> Attribute {
        self.source = AttributeSource::Computed;
        self
    }
    pub fn volatile(mut self) -> Attribute {
        self.source = AttributeSource::Volatile;
        self
    }
    pub fn requires_replace(mut self) -> Attribute {
        self.on_change = OnChange::Replace;
        self
    }
    pub fn immutable(mut self, reason: &'static str) -> Attribute {
        self.on_change = OnChange::Reject(reason);
        self
    }
    pub fn sensitive(mut self) -> Attribute {
        self.sensitive = true;
        self
    }
    pub fn with_validator(mut self, check: ValueValidator) -> Attribute {
        self.check = Some(check);
        self
    }
    pub fn same_as(mut self, names: &'static [&'static str]) -> Attribute {
        self.same_as = names;
        self
    }
    pub fn with_spellings(mut self, is_spelling_of: fn(&str, &str) -> bool) -> Attribute {
        self.is_spelling_of = Some(is_spelling_of);
        self
    }
    pub fn significant_when_empty(mut self) -> Attribute {
        self.is_empty_significant = true;
        self
    }
    pub fn kept_on_destroy(mut self) -> Attribute {
        self.is_kept_on_destroy = true;
        self
    }
    pub fn ignored_if_unset(mut self) -> Attribute {
        self.is_ignored_if_unset = true;
        self
    }
    pub fn sent_whole(mut self) -> Attribute {
        self.is_sent_whole = true;
        self
    }
    pub fn recent(mut self) -> Attribute {
        self.is_recent = true;
        self
    }
    pub fn unreadable(mut self) -> Attribute {
        self.unreadable = true;
        self
    }

    /// Returns the attributes of the nested objects. Empty for other types.
    pub fn nested(&self) -> &[Attribute] {
        match &self.kind {
            AttributeType::Single(nested) | AttributeType::Set(nested) | AttributeType::List(nested) => {
                nested
            }
            _ => &[],
        }
    }

    /// Returns the value that a top-level attribute has after an import if the manager reports none.
    ///
    /// Terraform lets a plan keep a prior value that differs from the configured one only if it is not null. With an
    /// empty collection in the state, the plan is empty whether the configuration has that or null.
    pub fn placeholder(&self) -> Option<TerraformValue> {
        match &self.kind {
            _ if self.source != AttributeSource::Optional || self.is_empty_significant => None,
            AttributeType::TextMap => Some(TerraformValue::Map(BTreeMap::new())),
            AttributeType::TextList
            | AttributeType::TextSet
            | AttributeType::Set(_)
            | AttributeType::List(_) => Some(TerraformValue::List(Vec::new())),
            AttributeType::Text if self.unreadable => Some("".into()),
            AttributeType::Number if self.unreadable => Some(0u32.into()),
            _ => None,
        }
    }

    /// Returns true if the user can set this attribute.
    pub fn is_configurable(&self) -> bool {
        !matches!(self.source, AttributeSource::Computed | AttributeSource::Volatile)
    }

    fn conform(&self, value: TerraformValue) -> Result<TerraformValue, ValueError> {
        match (&self.kind, value) {
            (_, TerraformValue::Null) => Ok(TerraformValue::Null),
            (_, TerraformValue::Unknown) => Ok(TerraformValue::Unknown),
            (AttributeType::Bool, value @ TerraformValue::Bool(_))
            | (AttributeType::Number, value @ TerraformValue::Number(_)) => Ok(value),
            // Terraform sends numbers as text if a double cannot represent them.
            (AttributeType::Number, TerraformValue::Text(text)) => match text.parse() {
                Ok(number) => Ok(TerraformValue::Number(number)),
                Err(_) => Err(ValueError::Number(text)),
            },
            (AttributeType::Text, value @ TerraformValue::Text(_)) => Ok(value),
            (AttributeType::TextMap, TerraformValue::Map(items)) if items.values().all(is_text) => {
                Ok(TerraformValue::Map(items))
            }
            (AttributeType::TextList | AttributeType::TextSet, TerraformValue::List(items))
                if items.iter().all(is_text) =>
            {
                Ok(TerraformValue::List(items))
            }
            (AttributeType::Single(attributes), value @ TerraformValue::Map(_)) => {
                conform_object(attributes, value)
            }
            (
                AttributeType::Set(attributes) | AttributeType::List(attributes),
                TerraformValue::List(items),
            ) => Ok(TerraformValue::List(
                items.into_iter().map(|item| conform_object(attributes, item)).collect::<Result<_, _>>()?,
            )),
            _ => Err(ValueError::Unexpected(self.name)),
        }
    }

    fn to_proto(&self) -> proto::Attribute {
        let nested = |attributes: &[Attribute], nesting: proto::object::NestingMode| proto::Object {
            attributes: attributes.iter().map(Attribute::to_proto).collect(),
            nesting: nesting.into(),
        };

        let (kind, nested_type) = match &self.kind {
            AttributeType::Bool => (r#""bool""#, None),
            AttributeType::Number => (r#""number""#, None),
            AttributeType::Text => (r#""string""#, None),
            AttributeType::TextMap => (r#"["map","string"]"#, None),
            AttributeType::TextList => (r#"["list","string"]"#, None),
            AttributeType::TextSet => (r#"["set","string"]"#, None),
            AttributeType::Single(attributes) => {
                ("", Some(nested(attributes, proto::object::NestingMode::Single)))
            }
            AttributeType::Set(attributes) => ("", Some(nested(attributes, proto::object::NestingMode::Set))),
            AttributeType::List(attributes) => {
                ("", Some(nested(attributes, proto::object::NestingMode::List)))
            }
        };

        proto::Attribute {
            name: self.name.to_owned(),
            r#type: kind.as_bytes().to_vec(),
            description: self.description.to_owned(),
            description_kind: proto::StringKind::Markdown.into(),
            required: self.source == AttributeSource::Required,
            optional: matches!(
                self.source,
                AttributeSource::Optional | AttributeSource::Default(_) | AttributeSource::OptionalComputed
            ),
            computed: !matches!(self.source, AttributeSource::Required | AttributeSource::Optional),
            sensitive: self.sensitive,
            write_only: self.write_only,
            nested_type,
        }
    }
}

fn is_text(value: &TerraformValue) -> bool {
    matches!(value, TerraformValue::Text(_) | TerraformValue::Null | TerraformValue::Unknown)
}

/// Returns the members of `value` that the schema defines, with null for missing ones. Attributes that only
/// an older provider version had are dropped.
fn conform_object(attributes: &[Attribute], value: TerraformValue) -> Result<TerraformValue, ValueError> {
    let mut items = match value {
        TerraformValue::Map(items) => items,
        TerraformValue::Null => return Ok(TerraformValue::Null),
        TerraformValue::Unknown => return Ok(TerraformValue::Unknown),
        _ => return Err(ValueError::Unexpected("a value that is not an object")),
    };
    let mut conformed = BTreeMap::new();
    for attribute in attributes {
        let value = items.remove(attribute.name).unwrap_or(TerraformValue::Null);
        conformed.insert(attribute.name.to_owned(), attribute.conform(value)?);
    }
    Ok(TerraformValue::Map(conformed))
}

impl Schema {
    pub fn attribute(&self, name: &str) -> Option<&Attribute> {
        self.attributes.iter().find(|attribute| attribute.name == name)
    }

    /// Converts a value from Terraform into an object of this schema. Returns `None` for null.
    pub fn conform(&self, value: TerraformValue) -> Result<Option<AttributeMap>, ValueError> {
        match conform_object(&self.attributes, value)? {
            TerraformValue::Map(items) => Ok(Some(AttributeMap(items))),
            _ => Ok(None),
        }
    }

    /// Converts an object into a value for Terraform, in which every attribute is present and unset ones are
    /// null. So are write-only ones.
    pub fn complete(&self, object: &AttributeMap) -> TerraformValue {
        TerraformValue::Map(
            self.attributes
                .iter()
                .map(|attribute| {
                    let value = if attribute.write_only {
                        TerraformValue::Null
                    } else {
                        object.get(attribute.name).clone()
                    };
                    (attribute.name.to_owned(), value)
                })
                .collect(),
        )
    }

    /// Validates the values that are already known.
    pub fn check(&self, config: &AttributeMap) -> Vec<Diagnostic> {
        let diagnostic = |attribute: &Attribute| {
            let value = config.known_value(attribute.name)?;
            let reason = attribute.check?(value).err()?;
            Some(
                Diagnostic::error(format!("Invalid {}", attribute.name), reason)
                    .for_attribute(attribute.name),
            )
        };
        self.attributes.iter().filter_map(diagnostic).collect()
    }

    pub(crate) fn to_proto(&self) -> proto::Schema {
        // A plan may keep the placeholder of an unset attribute, which Terraform allows only for a computed one.
        let top_level = |attribute: &Attribute| {
            let mut described = attribute.to_proto();
            described.computed |= attribute.placeholder().is_some();
            described
        };
        proto::Schema {
            version: 0,
            block: Some(proto::Block {
                version: 0,
                attributes: self.attributes.iter().map(top_level).collect(),
                description: self.description.to_owned(),
                description_kind: proto::StringKind::Markdown.into(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema() -> Schema {
        Schema {
            description: "",
            attributes: vec![
                Attribute::text("name", "").required(),
                Attribute::number("size", ""),
                Attribute::text_map("labels", ""),
                Attribute::set("taints", "", vec![Attribute::text("key", ""), Attribute::text("value", "")]),
            ],
        }
    }

    #[test]
    fn conforms_old_states_and_rejects_wrong_types() {
        for (json, expected) in [
            (r#"{"name":"a"}"#, Some(r#"{"labels": Null, "name": Text("a"), "size": Null, "taints": Null}"#)),
            (
                r#"{"name":"a","gone":[1],"size":"3"}"#,
                Some(r#"{"labels": Null, "name": Text("a"), "size": Number(3.0), "taints": Null}"#),
            ),
            (
                r#"{"taints":[{"key":"k","old":1}]}"#,
                Some(
                    r#"{"labels": Null, "name": Null, "size": Null, "taints": List([Map({"key": Text("k"), "value": Null})])}"#,
                ),
            ),
            (r#"{"name":1}"#, None),
            (r#"{"size":"many"}"#, None),
            (r#"{"labels":{"a":{}}}"#, None),
            (r#"{"taints":[1]}"#, None),
            (r#"[]"#, None),
        ] {
            let conformed =
                TerraformValue::from_json(json.as_bytes()).and_then(|value| schema().conform(value));
            let actual = conformed.ok().flatten().map(|object| format!("{:?}", object.0));
            assert_eq!(actual.as_deref(), expected, "{json}");
        }
        assert_eq!(schema().conform(TerraformValue::Null).unwrap(), None);
    }
}
