//! Parses the generated text files into the kind table.
//!
//! The files in `data` are embedded in the binary, so a malformed line is a bug and panics on first use. A
//! test parses all of them.

use std::borrow::Cow;
use std::sync::OnceLock;

use api_machinery::{Gvk, Gvr};

use crate::table::{FieldPosition, FieldSelection, OpenApiHints, TableMap};
use crate::{
    Cardinality, FieldInfo, FieldKind, ListType, MessageId, MessageInfo, PatchStrategy, ResourceInfo,
    Subresource,
};

const RESOURCES: &str = include_str!("../data/resources.txt");
const MESSAGES: &str = include_str!("../data/messages.txt");
/// `MESSAGE FIELD...`: see [`FieldInfo::optional`].
const OPTIONAL: &str = include_str!("../data/optional.txt");
/// `MESSAGE FIELD...`: see [`FieldInfo::null_when_unset`].
const NULLS: &str = include_str!("../data/nulls.txt");
/// `MESSAGE FIELD=TYPE...`: see [`FieldInfo::go_type`].
const GO_TYPE_NAMES: &str = include_str!("../data/named.txt");
/// `MESSAGE FIELD=MINOR[,disabled]...`: see [`FieldInfo::since`].
const ADDED: &str = include_str!("../data/added.txt");
/// The scalar pointers of inlined Go structs, which `OPTIONAL` does not cover.
const INLINED_POINTERS: &[(&str, &str)] =
    &[(".rule", "scope"), (".ephemeralContainerCommon", "restartPolicy")];
/// Fields that Go omits when they are zero, although OpenAPI declares a zero default for them.
const OMITTED_WHEN_ZERO: &[(&str, &str)] = &[
    (".ScaleSpec", "replicas"),
    (".LocalObjectReference", "name"),
    (".localObjectReference", "name"),
    (".ReplicationControllerSpec", "minReadySeconds"),
];

/// The table of all built-in resources and their message schemas.
///
/// There is one immutable instance per process, returned by [`kinds`]. Lookups by resource, kind or OpenAPI
/// name use hash maps.
#[derive(Debug)]
pub struct KindTable {
    resources: Vec<ResourceInfo>,
    messages: Vec<MessageInfo>,
    by_gvr: TableMap<(&'static str, &'static str, &'static str), usize>,
    by_gvk: TableMap<(&'static str, &'static str, &'static str), usize>,
    by_name: TableMap<&'static str, MessageId>,
    /// Includes kinds that are not resources, such as lists, options, scale and reviews.
    kind_messages: TableMap<(&'static str, &'static str, &'static str), MessageId>,
    custom: MessageId,
}

/// Returns the table of built-in kinds, which is parsed on first use.
pub fn kinds() -> &'static KindTable {
    static KINDS: OnceLock<KindTable> = OnceLock::new();
    KINDS.get_or_init(|| KindTable::parse([RESOURCES, MESSAGES, OPTIONAL, GO_TYPE_NAMES]))
}

impl KindTable {
    pub fn resource(&self, gvr: &Gvr) -> Option<&ResourceInfo> {
        self.find(&gvr.group, &gvr.version, &gvr.resource)
    }
    /// Like [`KindTable::resource`], but takes the URL segments separately.
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<&ResourceInfo> {
        self.by_gvr.get(&(group, version, resource)).map(|&index| &self.resources[index])
    }
    /// Returns the resource whose objects have this kind. Kinds that occur only in subresource or option
    /// bodies (`Scale`, `Eviction`, `DeleteOptions`) are not resources; use [`KindTable::kind_message`] for
    /// them.
    pub fn by_kind(&self, gvk: &Gvk) -> Option<&ResourceInfo> {
        let key: (&str, &str, &str) = (&gvk.group, &gvk.version, &gvk.kind);
        self.by_gvk.get(&key).map(|&index| &self.resources[index])
    }
    /// Returns every resource in every version, in discovery order.
    pub fn resources(&self) -> &[ResourceInfo] {
        &self.resources
    }
    /// Returns the groups in discovery order, starting with the core group (`""`). Each has its versions,
    /// preferred version first.
    pub fn groups(&self) -> Vec<(&str, Vec<&str>)> {
        let resources: Vec<&ResourceInfo> = self.resources.iter().collect();
        crate::discovery::groups(&resources)
    }
    /// Returns the storage version of `resource`.
    pub fn stored(&self, resource: &ResourceInfo) -> Option<&ResourceInfo> {
        self.resource(&resource.storage)
    }

    pub fn message(&self, id: MessageId) -> &MessageInfo {
        &self.messages[usize::from(id.0)]
    }
    pub fn messages(&self) -> &[MessageInfo] {
        &self.messages
    }
    /// Looks up a message by its OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`.
    pub fn message_named(&self, name: &str) -> Option<&MessageInfo> {
        self.by_name.get(name).map(|&id| self.message(id))
    }
    /// Returns the schema of any built-in kind, including those that are not resources: `PodList`, `Scale`,
    /// `Status`.
    pub fn kind_message(&self, gvk: &Gvk) -> Option<&MessageInfo> {
        let key: (&str, &str, &str) = (&gvk.group, &gvk.version, &gvk.kind);
        // These two exist in every group, those of custom resources included.
        let in_every_group = matches!(&*gvk.kind, "DeleteOptions" | "WatchEvent");
        let message_id = self.kind_messages.get(&key);
        let message_id =
            message_id.or_else(|| self.kind_messages.get(&("", "v1", key.2)).filter(|_| in_every_group));
        message_id.map(|&id| self.message(id))
    }
    /// Returns the source texts of the resources and messages, for computing hashes of documents derived from
    /// them.
    pub fn sources(&self) -> (&'static str, &'static str) {
        (RESOURCES, MESSAGES)
    }
    /// Returns the generic schema of custom resources: `apiVersion`, `kind`, `metadata` and arbitrary other
    /// fields.
    pub fn custom(&self) -> MessageId {
        self.custom
    }

    fn parse([resources, messages, optional, named]: [&'static str; 4]) -> KindTable {
        let mut messages = MessageTable::parse(messages);
        messages.load_optional(optional);
        messages.load_go_types(named);
        messages.annotate_fields(NULLS, |field, _| field.null_when_unset = true);
        messages.annotate_fields(ADDED, |field, entry| {
            let minor = entry.trim_end_matches(",disabled");
            field.since = minor.parse().unwrap_or_else(|_| malformed_line(entry));
            field.is_disabled = minor != entry;
        });
        let by_name = messages.by_name;
        let kind_messages = messages.kinds;
        let mut messages = messages.list;
        let defaulted = select_fields(&messages, |field| field.default_value().is_some());
        let nullable = select_fields(&messages, |field| field.null_when_unset);
        for ((message, defaulted), nullable) in messages.iter_mut().zip(defaulted).zip(nullable) {
            (message.defaulted, message.nullable) = (defaulted, nullable);
        }
        let mut list: Vec<ResourceInfo> = Vec::new();
        for line in lines(resources) {
            match line.strip_prefix(' ') {
                None => list.push(parse_resource(line, &by_name)),
                Some(line) => {
                    let parent = list.last_mut().unwrap_or_else(|| malformed_line(line));
                    parent.subresources.push(parse_subresource(line));
                }
            }
        }
        let mut by_gvr = TableMap::default();
        let mut by_gvk = TableMap::default();
        for (index, resource) in list.iter().enumerate() {
            let gvr = &resource.gvr;
            let gvk = &resource.gvk;
            by_gvr.insert(
                (borrowed(gvr.group.clone()), borrowed(gvr.version.clone()), borrowed(gvr.resource.clone())),
                index,
            );
            by_gvk.insert(
                (borrowed(gvk.group.clone()), borrowed(gvk.version.clone()), borrowed(gvk.kind.clone())),
                index,
            );
        }
        let custom = by_name["dev.roadstead.CustomResource"];
        KindTable { resources: list, messages, by_gvr, by_gvk, by_name, kind_messages, custom }
    }
}

/// Returns the lines that are neither empty nor comments.
fn lines(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Panics. The generated files are embedded in the binary, so a malformed line is a bug.
fn malformed_line(line: &str) -> ! {
    panic!("generated table: cannot read {line:?}")
}

/// Everything in the table is borrowed from the embedded text.
fn borrowed(text: Cow<'static, str>) -> &'static str {
    match text {
        Cow::Borrowed(text) => text,
        Cow::Owned(text) => malformed_line(&text),
    }
}

/// `PLURAL KIND GROUP/VERSION MESSAGE n|c key=value...`
fn parse_resource(line: &'static str, by_name: &TableMap<&'static str, MessageId>) -> ResourceInfo {
    let mut tokens = line.split(' ');
    let mut word = || tokens.next().unwrap_or_else(|| malformed_line(line));
    let plural = word();
    let kind = word();
    let (group, version) = word().split_once('/').unwrap_or_else(|| malformed_line(line));
    let message = *by_name.get(word()).unwrap_or_else(|| malformed_line(line));
    let namespaced = word() == "n";

    let gvr = Gvr::new(group, version, plural);
    let mut resource = ResourceInfo {
        storage: gvr.clone(),
        gvr,
        gvk: Gvk::new(group, version, kind),
        list_kind: Cow::Borrowed(""),
        singular: Cow::Borrowed(""),
        short_names: Vec::new(),
        categories: Vec::new(),
        namespaced,
        verbs: Vec::new(),
        subresources: Vec::new(),
        collection: Cow::Borrowed(plural),
        storage_hash_gvk: None,
        message,
    };

    for word in tokens {
        match word.split_once('=').unwrap_or_else(|| malformed_line(line)) {
            ("singular", name) => resource.singular = Cow::Borrowed(name),
            ("verbs", names) => resource.verbs = split_names(names),
            ("short", names) => resource.short_names = split_names(names),
            ("categories", names) => resource.categories = split_names(names),
            ("storage", group_version) => {
                let (group, version) = group_version.split_once('/').unwrap_or_else(|| malformed_line(line));
                resource.storage = Gvr::new(group, version, plural);
            }
            ("hash", group_version) => {
                let (group, version) = group_version.split_once('/').unwrap_or_else(|| malformed_line(line));
                resource.storage_hash_gvk = Some(Gvk::new(group, version, kind));
            }
            _ => malformed_line(line),
        }
    }

    resource
}

/// ` NAME KIND GROUP/VERSION verbs`
fn parse_subresource(line: &'static str) -> Subresource {
    let tokens: Vec<&'static str> = line.split(' ').collect();
    let [name, kind, group_version, verbs] = tokens[..] else { malformed_line(line) };
    let (group, version) = group_version.split_once('/').unwrap_or_else(|| malformed_line(line));
    Subresource { name: Cow::Borrowed(name), gvk: Gvk::new(group, version, kind), verbs: split_names(verbs) }
}

fn split_names(names: &'static str) -> Vec<Cow<'static, str>> {
    names.split(',').filter(|name| !name.is_empty()).map(Cow::Borrowed).collect()
}

struct MessageTable {
    list: Vec<MessageInfo>,
    by_name: TableMap<&'static str, MessageId>,
    kinds: TableMap<(&'static str, &'static str, &'static str), MessageId>,
}

impl MessageTable {
    fn parse(text: &'static str) -> MessageTable {
        // Fields can refer to messages that are defined later, so assign all IDs first.
        let mut by_name: TableMap<&'static str, MessageId> = TableMap::default();
        for line in lines(text).filter(|line| !line.starts_with(' ')) {
            let name = line.split(' ').next().unwrap_or(line);
            let id = u16::try_from(by_name.len()).unwrap_or_else(|_| malformed_line(line));
            by_name.insert(name, MessageId(id));
        }

        let mut list: Vec<MessageInfo> = Vec::with_capacity(by_name.len());
        let mut kinds = TableMap::default();
        for line in lines(text) {
            if let Some(line) = line.strip_prefix(' ') {
                let message = list.last_mut().unwrap_or_else(|| malformed_line(line));
                message.fields.push(parse_field(line, &by_name));
                continue;
            }

            let mut tokens = line.split(' ');
            let name = tokens.next().unwrap_or_else(|| malformed_line(line));
            let id = by_name[name];
            let mut message = MessageInfo {
                id,
                name,
                fields: Vec::new(),
                map_atomic: false,
                preserves_unknown_fields: false,
                kinds: Vec::new(),
                unions: Vec::new(),
                by_json: TableMap::default(),
                json_order: Vec::new(),
                short_name: name.rsplit('.').next().unwrap_or(name),
                defaulted: FieldSelection::default(),
                nullable: FieldSelection::default(),
            };

            for word in tokens {
                match word {
                    "atomic" => message.map_atomic = true,
                    "open" => message.preserves_unknown_fields = true,
                    word if word.starts_with("union=") => {
                        let union = serde_json::from_str(&word["union=".len()..]);
                        message.unions.push(union.unwrap_or_else(|_| malformed_line(line)));
                    }
                    kind => {
                        let parts: Vec<&'static str> = kind.split('/').collect();
                        let [group, version, kind] = parts[..] else { malformed_line(line) };
                        kinds.insert((group, version, kind), id);
                        message.kinds.push(Gvk::new(group, version, kind));
                    }
                }
            }

            list.push(message);
        }

        for index in 0..list.len() {
            let mut positions = Vec::new();
            collect_positions(&list[index], &list, &mut positions);
            list[index].json_order = positions.iter().map(|(_, position)| *position).collect();
            list[index].by_json = positions.into_iter().collect();
        }

        MessageTable { list, by_name, kinds }
    }

    /// Calls `apply` with each field that `text` names and the value given for it.
    fn annotate_fields(&mut self, text: &'static str, apply: impl Fn(&mut FieldInfo, &'static str)) {
        for line in lines(text) {
            let (message, fields) = line.split_once(' ').unwrap_or_else(|| malformed_line(line));
            let Some(&MessageId(index)) = self.by_name.get(message) else { malformed_line(line) };
            for entry in fields.split(' ') {
                let (name, entry) = entry.split_once('=').unwrap_or((entry, ""));
                let mut fields = self.list[usize::from(index)].fields.iter_mut();
                apply(fields.find(|field| field.json == name).unwrap_or_else(|| malformed_line(line)), entry);
            }
        }
    }

    fn load_go_types(&mut self, text: &'static str) {
        self.annotate_fields(text, |field, name| field.go_type = Some(name));
    }

    /// Sets `optional` and `always_serialized` for each field, which determine how its zero value is treated.
    fn load_optional(&mut self, text: &'static str) {
        self.annotate_fields(text, |field, _| field.optional = true);
        for message in &mut self.list {
            for field in &mut message.fields {
                let is_in = |list: &[(&str, &str)]| {
                    list.iter().any(|(message_suffix, name)| {
                        message.name.ends_with(message_suffix) && field.json == *name
                    })
                };
                let omitted = is_in(OMITTED_WHEN_ZERO);
                let is_pointer = is_in(INLINED_POINTERS);
                field.optional |= is_pointer;
                field.always_serialized = field.openapi_hints.zero_default.is_some() && !omitted;
            }
        }
    }
}

/// Returns the selected fields of each message.
fn select_fields(messages: &[MessageInfo], is_selected: fn(&FieldInfo) -> bool) -> Vec<FieldSelection> {
    let field =
        |position: &FieldPosition| &messages[position.message.index()].fields[usize::from(position.field)];
    let select = |message: &MessageInfo| FieldSelection {
        own: message.json_order.iter().copied().filter(|position| is_selected(field(position))).collect(),
        has_nested: false,
    };
    let mut selections: Vec<FieldSelection> = messages.iter().map(select).collect();
    // Messages can be recursive, so repeat until nothing changes.
    let mut has_changed = true;
    while std::mem::take(&mut has_changed) {
        for (index, message) in messages.iter().enumerate() {
            let leads_to_selected = |position: &FieldPosition| matches!(field(position).kind, FieldKind::Message(id) if !selections[id.index()].is_empty());
            if !selections[index].has_nested && message.json_order.iter().any(leads_to_selected) {
                (selections[index].has_nested, has_changed) = (true, true);
            }
        }
    }
    selections
}

/// Collects the position of each field that has a JSON name, flattening inline messages.
fn collect_positions(
    message: &MessageInfo,
    messages: &[MessageInfo],
    positions: &mut Vec<(&'static str, FieldPosition)>,
) {
    for (index, field) in (0u16..).zip(&message.fields) {
        match field.kind {
            FieldKind::Message(id) if field.inline => {
                collect_positions(&messages[usize::from(id.0)], messages, positions)
            }
            _ => positions.push((field.json, FieldPosition { message: message.id, field: index })),
        }
    }
}

/// `JSON NUMBER TYPE flags...`, where JSON is `-` for an inline field and TYPE may begin with `[]` or `{}`.
fn parse_field(line: &'static str, by_name: &TableMap<&'static str, MessageId>) -> FieldInfo {
    let mut tokens = line.split(' ');
    let mut word = || tokens.next().unwrap_or_else(|| malformed_line(line));
    let json = word();
    let number = word().parse().unwrap_or_else(|_| malformed_line(line));
    let typ = word();

    let (cardinality, typ) = if let Some(item) = typ.strip_prefix("[]") {
        (Cardinality::List, item)
    } else if let Some(item) = typ.strip_prefix("{}") {
        (Cardinality::Map, item)
    } else {
        (Cardinality::One, typ)
    };

    let kind = match typ {
        "string" => FieldKind::String,
        "bool" => FieldKind::Bool,
        "int32" => FieldKind::Int32,
        "int64" => FieldKind::Int64,
        "double" => FieldKind::Double,
        "bytes" => FieldKind::Bytes,
        "quantity" => FieldKind::Quantity,
        "int-or-string" => FieldKind::IntOrString,
        "time" => FieldKind::Time,
        "micro-time" => FieldKind::MicroTime,
        "duration" => FieldKind::Duration,
        "raw-extension" => FieldKind::RawExtension,
        "fields-v1" => FieldKind::FieldsV1,
        "json" => FieldKind::Json,
        "strings" => FieldKind::Strings,
        "schema-or-array" => FieldKind::SchemaOrArray,
        "schema-or-bool" => FieldKind::SchemaOrBool,
        "schema-or-strings" => FieldKind::SchemaOrStrings,
        name => FieldKind::Message(*by_name.get(name).unwrap_or_else(|| malformed_line(line))),
    };

    let mut field = FieldInfo {
        inline: json == "-",
        json: if json == "-" { "" } else { json },
        number,
        kind,
        cardinality,
        list_type: ListType::Atomic,
        map_atomic: false,
        map_granular: false,
        patch: PatchStrategy::default(),
        default: None,
        required: false,
        optional: false,
        always_serialized: false,
        null_when_unset: false,
        go_type: None,
        since: 0,
        is_disabled: false,
        openapi_hints: OpenApiHints::default(),
    };

    for word in tokens {
        match word.split_once('=').unwrap_or((word, "")) {
            ("required", _) => field.required = true,
            ("atomic", _) => field.map_atomic = true,
            ("granular", _) => field.map_granular = true,
            ("list-atomic", _) => field.openapi_hints.atomic = true,
            ("set", _) => field.list_type = ListType::Set,
            ("keys", keys) => field.list_type = ListType::Map { keys: keys.split(',').collect() },
            ("merge", "") => field.patch.merge = true,
            ("merge", key) => {
                field.patch.merge = true;
                field.patch.merge_key = Some(key);
            }
            ("replace", _) => field.patch.replace = true,
            ("retain-keys", _) => field.patch.retain_keys = true,
            ("key", key) => field.patch.merge_key = Some(key),
            ("default", value) => {
                let value: serde_json::Value =
                    serde_json::from_str(value).unwrap_or_else(|_| malformed_line(line));
                match is_zero(&value) {
                    true => field.openapi_hints.zero_default = Some(value),
                    false => field.default = Some(value),
                }
            }
            _ => malformed_line(line),
        }
    }

    field
}

/// Returns true for a Go zero value. Go omits these anyway, so they need no defaulting.
fn is_zero(value: &serde_json::Value) -> bool {
    match value {
        serde_json::Value::String(text) => text.is_empty(),
        serde_json::Value::Number(number) => number.as_f64() == Some(0.0),
        serde_json::Value::Bool(value) => !value,
        serde_json::Value::Object(map) => map.is_empty(),
        serde_json::Value::Array(items) => items.is_empty(),
        serde_json::Value::Null => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_table_matches_upstream() {
        for (message, field, expected) in [
            ("core.v1.Pod", "spec", "2 Message One"),
            ("core.v1.Pod", "apiVersion", "0 String One"),
            ("core.v1.PodSpec", "containers", "2 Message List map[name] merge(name) required"),
            ("core.v1.PodSpec", "volumes", "1 Message List map[name] merge(name) retain-keys"),
            ("core.v1.PodSpec", "nodeSelector", "7 String Map atomic"),
            ("core.v1.Container", "ports", "6 Message List map[containerPort,protocol] merge(containerPort)"),
            ("core.v1.ContainerPort", "protocol", "4 String One default=\"TCP\""),
            ("core.v1.ResourceRequirements", "limits", "1 Quantity Map"),
            ("core.v1.Volume", "emptyDir", "2 Message One"),
            ("core.v1.Secret", "data", "2 Bytes Map"),
            ("core.v1.ServicePort", "targetPort", "4 IntOrString One"),
            ("core.v1.SecretKeySelector", "name", "1 String One"),
            ("admissionregistration.v1.NamedRuleWithOperations", "apiGroups", "1 String List"),
            ("authentication.v1.UserInfo", "extra", "4 Strings Map"),
            ("apps.v1.DeploymentSpec", "strategy", "4 Message One retain-keys"),
        ] {
            let message = kinds().message_named(&format!("io.k8s.api.{message}")).expect(message);
            let actual = describe(message.field(field).expect(field));
            assert_eq!(actual, expected, "{} {field}", message.name);
        }
    }

    fn describe(field: &FieldInfo) -> String {
        let kind = format!("{:?}", field.kind);
        let mut out =
            format!("{} {} {:?}", field.number, kind.split('(').next().unwrap_or(&kind), field.cardinality);
        match &field.list_type {
            ListType::Map { keys } => out.push_str(&format!(" map[{}]", keys.join(","))),
            ListType::Set => out.push_str(" set"),
            ListType::Atomic => {}
        }
        for (is_set, word) in [(field.map_atomic, "atomic"), (field.patch.replace, "replace")] {
            out.push_str(&if is_set { format!(" {word}") } else { String::new() });
        }
        match field.patch.merge_key {
            Some(key) if field.patch.merge => out.push_str(&format!(" merge({key})")),
            _ if field.patch.merge => out.push_str(" merge"),
            _ => {}
        }
        for (is_set, word) in [(field.patch.retain_keys, "retain-keys"), (field.required, "required")] {
            out.push_str(&if is_set { format!(" {word}") } else { String::new() });
        }
        if let Some(default) = &field.default {
            out.push_str(&format!(" default={default}"));
        }
        out
    }

    #[test]
    fn finds_resources_by_gvr_and_kind() {
        for (gvr, expected) in [
            (Gvr::core("pods"), "Pod pods v1 n 10"),
            (Gvr::core("nodes"), "Node nodes v1 c 2"),
            (Gvr::new("apps", "v1", "deployments"), "Deployment deployments apps/v1 n 2"),
            (Gvr::new("events.k8s.io", "v1", "events"), "Event events v1 n 0"),
            (
                Gvr::new("autoscaling", "v1", "horizontalpodautoscalers"),
                "HorizontalPodAutoscaler horizontalpodautoscalers autoscaling/v2 n 1",
            ),
        ] {
            let resource = kinds().resource(&gvr).expect("a built-in resource");
            let scope = if resource.namespaced { "n" } else { "c" };
            let actual = format!(
                "{} {} {} {scope} {}",
                resource.gvk.kind,
                resource.collection,
                resource.storage.api_version(),
                resource.subresources.len()
            );
            assert_eq!(actual, expected);
            assert_eq!(kinds().by_kind(&resource.gvk).map(|resource| &resource.gvr), Some(&gvr));
            assert!(kinds().stored(resource).is_some());
        }
    }

    #[test]
    fn finds_messages_for_kinds_that_are_not_resources() {
        for (gvk, expected) in [
            (Gvk::new("example.com", "v1", "DeleteOptions"), Some("DeleteOptions")),
            (Gvk::new("", "v1", "PodList"), Some("PodList")),
            (Gvk::new("autoscaling", "v1", "Scale"), Some("Scale")),
            (Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadata"), Some("PartialObjectMetadata")),
            (Gvk::new("example.com", "v1", "Pod"), None),
        ] {
            assert_eq!(kinds().kind_message(&gvk).map(MessageInfo::short_name), expected, "{gvk}");
        }
    }

    #[test]
    fn every_resource_and_subresource_has_a_message() {
        for resource in kinds().resources() {
            let message = kinds().message(resource.message);
            assert!(message.json_fields().count() > 0, "{}", message.name);
            assert!(kinds().stored(resource).is_some(), "{}", resource.gvr);
            for sub in &resource.subresources {
                // Options of connect verbs come as query parameters, never as a body.
                let options = sub.gvk.kind.ends_with("Options");
                assert!(options || kinds().kind_message(&sub.gvk).is_some(), "{}", sub.gvk);
            }
        }
    }
}
