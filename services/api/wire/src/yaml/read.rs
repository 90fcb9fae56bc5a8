//! Reading YAML as `sigs.k8s.io/yaml` does: the rules of YAML 1.1 for bare words, merge keys, aliases within
//! bounds.
//!
//! The grammar is a library's; what its scalars mean is said in [`super::scalar`].

use std::borrow::Cow;
use std::collections::HashMap;

use granit_parser::{ErrorKind, Event, Options, Parser, ScalarStyle, Span, StrInput, Tag};
use serde_json::{Map, Value};

use super::scalar::Scalar;
use super::{Reading, YamlError};

/// Nested deeper than the JSON parser would take.
const MAX_DEPTH: usize = 120;
/// Text that aliases may repeat: four times the largest body. What is longer could not be stored.
const MAX_REPEATED_BYTES: usize = 12 * 1024 * 1024;
/// Nodes that are kept for aliases to come. Anchors within anchors keep theirs once for each.
const MAX_KEPT_NODES: usize = 400_000;
/// Keys that are there twice, reported at most.
const MAX_REPEATED_KEYS: usize = 100;
/// Of a longer body it is said in the words of our parser what is wrong with it.
const MAX_EXPLAINED_BYTES: usize = 16 * 1024;
/// Bare dashes in `[-]` and `{-: a}`, each of which makes the text be read once more. Nobody writes them.
const MAX_DASHES: usize = 8;

/// The first document of `text`; upstream doesn't look at what follows it.
pub fn read(text: &str) -> Result<Reading, YamlError> {
    if text.chars().any(is_control) {
        return Err(YamlError::Yaml("control characters are not allowed".to_owned()));
    }
    let mut text = Cow::Borrowed(text);
    for _ in 0..MAX_DASHES {
        let mut dash = None;
        let read = document(&text, &mut dash);
        let Some(at) = dash else { return read };
        text = format!("{}'-'{}", &text[..at], &text[at + 1..]).into();
    }
    document(&text, &mut None)
}

/// `dash` says where reading ended at a word that YAML 1.2 no longer has.
fn document(text: &str, dash: &mut Option<usize>) -> Result<Reading, YamlError> {
    let mut options = Options::default();
    options.set_emit_comments(false);
    options.emit_unresolved_aliases = true;
    options.block_scalar_eof_without_line_feed = true;
    let mut reader = Reader {
        text,
        events: Parser::new_from_str_with_options(text, options),
        depth: 0,
        max_depth_reached: 0,
        anchors: HashMap::new(),
        total: Size::default(),
        repeated: Size::default(),
        kept: Size::default(),
        repeated_keys: Vec::new(),
        alias: "",
        dash,
    };
    loop {
        match reader.next()?.0 {
            Event::DocumentStart(_, Some(version)) if (version.major, version.minor) != (1, 1) => {
                return Err(YamlError::Yaml("found incompatible YAML document".to_owned()));
            }
            Event::StreamStart | Event::DocumentStart(..) => {}
            Event::StreamEnd => return Ok(Reading { value: Value::Null, repeated: Vec::new() }),
            event => {
                let value = reader.node(event, 0)?;
                return Ok(Reading { value, repeated: reader.repeated_keys });
            }
        }
    }
}

/// What the format does not allow anywhere, not even in quotes.
fn is_control(c: char) -> bool {
    let allowed = matches!(c, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..);
    !allowed || matches!(c, '\u{fffe}' | '\u{ffff}')
}

/// How much reading has made so far, or a part of it.
#[derive(Debug, Clone, Copy, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
}

impl Size {
    fn add(&mut self, more: Size) {
        self.nodes += more.nodes;
        self.bytes += more.bytes;
    }
}

struct Anchored {
    /// `None` while its own value is being read.
    value: Option<Value>,
    size: Size,
    /// Number of nested collections in the value, with its own aliases expanded.
    height: usize,
    /// Where the members of a mapping are, for those that merge it.
    lines: Vec<(String, usize)>,
}

struct Reader<'a> {
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    depth: usize,
    /// The greatest depth reached inside the current node, with aliases expanded.
    max_depth_reached: usize,
    anchors: HashMap<usize, Anchored>,
    total: Size,
    /// The part of `total` that came from aliases.
    repeated: Size,
    /// What `anchors` holds.
    kept: Size,
    repeated_keys: Vec<String>,
    /// Of the alias that was met last.
    alias: &'a str,
    dash: &'a mut Option<usize>,
}

/// A mapping that is being read.
#[derive(Default)]
struct Members {
    values: Map<String, Value>,
    lines: Vec<(String, usize)>,
    keeps_lines: bool,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), YamlError> {
        match self.events.next_event() {
            Some(Ok((event, span))) => {
                if matches!(event, Event::Alias(_)) {
                    self.alias = span.slice(self.text).unwrap_or_default().trim_start_matches('*');
                }
                Ok((event, span))
            }
            Some(Err(cause)) if *cause.kind() == ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
                *self.dash = cause.marker().byte_offset();
                Err(YamlError::Yaml(cause.info()))
            }
            Some(Err(cause)) => {
                let line = cause.marker().line();
                Err(YamlError::Yaml(broken(self.text, line, &cause.info())))
            }
            None => Err(YamlError::Yaml("unexpected end of the document".to_owned())),
        }
    }

    /// The value that begins with `event`, on this line.
    fn node(&mut self, event: Event<'a>, line: usize) -> Result<Value, YamlError> {
        self.total.nodes += 1;
        let before = self.total;
        let reached_before = std::mem::replace(&mut self.max_depth_reached, self.depth);
        let (value, anchor, lines) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.total.bytes += text.len();
                (scalar(&text, style, tag.as_deref())?.into_json()?, anchor, Vec::new())
            }
            Event::SequenceStart(_, anchor, _) => {
                self.begin(anchor);
                self.enter()?;
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break,
                        (event, span) => items.push(self.node(event, span.start.line())?),
                    }
                }
                self.depth -= 1;
                (Value::Array(items), anchor, Vec::new())
            }
            Event::MappingStart(_, anchor, _) => {
                self.begin(anchor);
                let mut members = Members { keeps_lines: anchor != 0, ..Members::default() };
                self.members(&mut members)?;
                (Value::Object(members.values), anchor, members.lines)
            }
            Event::Alias(id) => (self.repeat(id)?, 0, Vec::new()),
            Event::UnresolvedAlias(name) => {
                return Err(YamlError::Yaml(format!("unknown anchor '{name}' referenced")));
            }
            _ => return Err(YamlError::Yaml(format!("line {line}: unexpected content"))),
        };
        let height = self.max_depth_reached - self.depth;
        self.max_depth_reached = self.max_depth_reached.max(reached_before);
        if anchor != 0 {
            let size =
                Size { nodes: self.total.nodes - before.nodes + 1, bytes: self.total.bytes - before.bytes };
            self.kept.add(size);
            if self.kept.nodes > MAX_KEPT_NODES || self.kept.bytes > MAX_REPEATED_BYTES {
                return Err(excessive());
            }
            self.anchors.insert(anchor, Anchored { value: Some(value.clone()), size, height, lines });
        }
        Ok(value)
    }

    /// An alias within the value that it stands for finds that there is none yet.
    fn begin(&mut self, anchor: usize) {
        if anchor != 0 {
            let unfinished = Anchored { value: None, size: Size::default(), height: 0, lines: Vec::new() };
            self.anchors.insert(anchor, unfinished);
        }
    }

    fn enter(&mut self) -> Result<(), YamlError> {
        self.depth += 1;
        self.record_depth(self.depth)
    }

    /// Fails if the decoded value would be nested too deeply. Later stages walk it recursively.
    fn record_depth(&mut self, depth: usize) -> Result<(), YamlError> {
        self.max_depth_reached = self.max_depth_reached.max(depth);
        if depth > MAX_DEPTH {
            return Err(YamlError::Yaml("exceeded max depth".to_owned()));
        }
        Ok(())
    }

    /// Up to the end of the mapping.
    fn members(&mut self, into: &mut Members) -> Result<(), YamlError> {
        self.enter()?;
        loop {
            let (event, span) = self.next()?;
            let key = match event {
                Event::MappingEnd => break,
                Event::Scalar(text, ScalarStyle::Plain, _, None) if text == "<<" => {
                    self.merge(into)?;
                    continue;
                }
                event => self.key(event, span.start.line())?,
            };
            let (event, span) = self.next()?;
            let line = span.start.line();
            let value = self.node(event, line)?;
            let name = key.name(&value)?;
            self.set(into, name, &key, line, value);
        }
        self.depth -= 1;
        Ok(())
    }

    fn key(&mut self, event: Event<'a>, line: usize) -> Result<Scalar, YamlError> {
        if let Event::Scalar(text, style, 0, tag) = &event {
            self.total.nodes += 1;
            return scalar(text, *style, tag.as_deref());
        }
        match self.node(event, line)? {
            Value::Null => Ok(Scalar::Null),
            Value::Bool(flag) => Ok(Scalar::Bool(flag)),
            Value::String(text) => Ok(Scalar::Text(text)),
            Value::Number(number) => Ok(match (number.as_i64(), number.as_u64()) {
                (Some(int), _) => Scalar::Int(int),
                (None, Some(large)) => Scalar::Uint(large),
                (None, None) => Scalar::Float(number.as_f64().unwrap_or_default()),
            }),
            other => Err(YamlError::Yaml(format!(
                "invalid map key: {}",
                api_machinery::go::as_source(&other)
                    .replace("map[string]interface", "map[interface {}]interface")
            ))),
        }
    }

    fn set(&mut self, into: &mut Members, name: String, key: &Scalar, line: usize, value: Value) {
        if into.values.contains_key(&name) && self.repeated_keys.len() < MAX_REPEATED_KEYS {
            self.repeated_keys.push(format!("line {line}: key {} already set in map", key.source()));
        }
        if into.keeps_lines {
            into.lines.push((name.clone(), line));
        }
        into.values.insert(name, value);
    }

    /// `<<: *one`, `<<: [*one, *other]`: what stands behind it is taken in where it stands, so that later members
    /// have the last word, and of several the first.
    fn merge(&mut self, into: &mut Members) -> Result<(), YamlError> {
        let mut from = Vec::new();
        match self.next()?.0 {
            Event::SequenceStart(..) => loop {
                match self.next()?.0 {
                    Event::SequenceEnd => break,
                    event => from.push(self.merged(event)?),
                }
            },
            event => from.push(self.merged(event)?),
        }
        for mut one in from.into_iter().rev() {
            for (name, line) in one.lines {
                if let Some(value) = one.values.remove(&name) {
                    let key = Scalar::Text(name.clone());
                    self.set(into, name, &key, line, value);
                }
            }
        }
        Ok(())
    }

    fn merged(&mut self, event: Event<'a>) -> Result<Members, YamlError> {
        match event {
            Event::MappingStart(..) => {
                let mut members = Members { keeps_lines: true, ..Members::default() };
                self.members(&mut members)?;
                return Ok(members);
            }
            Event::Alias(id) => {
                if let Value::Object(values) = self.repeat(id)? {
                    let lines =
                        self.anchors.get(&id).map(|anchored| anchored.lines.clone()).unwrap_or_default();
                    return Ok(Members { values, lines, keeps_lines: true });
                }
            }
            Event::UnresolvedAlias(name) => {
                return Err(YamlError::Yaml(format!("unknown anchor '{name}' referenced")));
            }
            _ => {}
        }
        Err(YamlError::Yaml("map merge requires map or sequence of maps as the value".to_owned()))
    }

    fn repeat(&mut self, id: usize) -> Result<Value, YamlError> {
        self.record_depth(self.depth + self.anchors.get(&id).map_or(0, |anchored| anchored.height))?;
        let anchored = self.anchors.get(&id);
        let Some((value, size)) = anchored.and_then(|one| Some((one.value.as_ref()?, one.size))) else {
            return Err(YamlError::Yaml(format!("anchor '{}' value contains itself", self.alias)));
        };
        self.total.add(size);
        self.repeated.add(size);
        let share = self.repeated.nodes as f64 / self.total.nodes as f64;
        let too_many = self.repeated.nodes > 100
            && self.total.nodes > 1000
            && share > allowed_share(self.total.nodes as f64);
        if too_many || self.repeated.bytes > MAX_REPEATED_BYTES {
            return Err(excessive());
        }
        Ok(value.clone())
    }
}

fn excessive() -> YamlError {
    YamlError::Yaml("document contains excessive aliasing".to_owned())
}

/// Which share of so many nodes may come from aliases: nearly all of a small document, a tenth of a large one.
fn allowed_share(nodes: f64) -> f64 {
    const SMALL: f64 = 400_000.0;
    const LARGE: f64 = 4_000_000.0;
    0.99 - 0.89 * ((nodes - SMALL) / (LARGE - SMALL)).clamp(0.0, 1.0)
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Scalar, YamlError> {
    let tag = tag.map(|tag| match tag.suffix_in_namespace("tag:yaml.org,2002:") {
        Some(name) => format!("!!{name}"),
        None => format!("{}{}", tag.handle(), tag.suffix()),
    });
    match tag.as_deref() {
        None if style != ScalarStyle::Plain => Ok(Scalar::Text(text.to_owned())),
        None | Some("!") => Ok(Scalar::plain(text)),
        Some(tag) => Scalar::tagged(tag, text),
    }
}

/// Why `text` can't be read, in the words of the parser in C that Go's is made from. `line` and `cause` are the
/// words of ours, should that one have nothing against it.
fn broken(text: &str, line: usize, cause: &str) -> String {
    if opens_at_once(text) > MAX_DEPTH {
        return "exceeded max depth".to_owned();
    }
    // It looks at all brackets that are open for each that comes, and at all tags for each that is declared:
    // megabytes of them would keep it busy for hours.
    if text.len() > MAX_EXPLAINED_BYTES {
        return format!("line {line}: {cause}");
    }
    let read = <serde::de::IgnoredAny as serde::Deserialize<'_>>::deserialize(
        serde_yaml::Deserializer::from_str(text),
    );
    match read {
        Err(theirs) => in_go(&theirs.to_string()),
        Ok(_) => format!("line {line}: {cause}"),
    }
}

/// The most brackets that open one after the other, with nothing but space between them.
fn opens_at_once(yaml: &str) -> usize {
    let (mut run, mut most) = (0, 0);
    for byte in yaml.bytes() {
        match byte {
            b'[' | b'{' => run += 1,
            b' ' | b'\t' | b'\r' | b'\n' => {}
            _ => run = 0,
        }
        most = most.max(run);
    }
    most
}

/// `line 3: did not find expected key` of `did not find expected key at line 4 column 1, while parsing …`. Go's
/// names no first line, and counts from 0 where the grammar is broken.
fn in_go(cause: &str) -> String {
    let Some((problem, place)) = cause.split_once(" at line ") else { return cause.to_owned() };
    let line: Option<usize> = place.split(' ').next().and_then(|line| line.parse().ok());
    let grammar = ["node content", "',' or ", "key", "'-' indicator", "<"].iter().any(|token| {
        problem.strip_prefix("did not find expected ").is_some_and(|rest| rest.starts_with(token))
    });
    match line {
        None | Some(0 | 1) => problem.to_owned(),
        Some(line) => format!("line {}: {problem}", line - usize::from(grammar)),
    }
}
