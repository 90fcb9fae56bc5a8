//! Rewrites links in proxied HTML pages so that they point through the proxy.
//!
//! A link to `/about` in a page behind `…/pods/web/proxy/` refers to the backend, not the API server.
//! `LinkRewriter` rewrites one link. `HtmlRewriter` finds the links in a streamed page and changes nothing
//! else. It needs no more memory than the longest tag.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/proxy/transport.go`.

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzDecoder;

/// Rewrites the links of one proxied response.
#[derive(Debug, Clone)]
pub struct LinkRewriter {
    /// The proxy's own path, without a slash at its end.
    pub base: String,
    /// Host names that refer to the backend: its address and the host that the client requested.
    pub hosts: [String; 2],
}

impl LinkRewriter {
    /// Returns the rewritten link, or `None` for relative links and links to other servers.
    pub fn rewrite(&self, link: &str) -> Option<String> {
        let rest = ["http://", "https://", "//"].iter().find_map(|start| link.strip_prefix(start));
        let path = match rest {
            Some(rest) => {
                let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
                if host.is_empty() || !self.hosts.iter().any(|own| own == host) {
                    return None;
                }
                path
            }
            None => link,
        };
        if !path.starts_with('/') {
            return None;
        }
        Some(if path.starts_with(&*self.base) { path.to_owned() } else { format!("{}{path}", self.base) })
    }
}

/// Attributes that hold a link, by element.
const LINK_ATTRIBUTES: [(&str, &[&str]); 25] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];
/// Elements whose content is no HTML.
const RAW_TEXT_ELEMENTS: [&str; 9] =
    ["iframe", "noembed", "noframes", "noscript", "script", "style", "textarea", "title", "xmp"];
/// A longer tag is passed on as it is.
const MAX_TAG_BYTES: usize = 8 * 1024;
/// Compressed bytes decoded per step. They can expand a thousandfold.
const GZIP_CHUNK_BYTES: usize = 1024;

/// A streaming rewriter for one HTML page.
pub struct HtmlRewriter {
    links: LinkRewriter,
    decoder: Option<GzDecoder<Vec<u8>>>,
    /// Input that has not been emitted yet: the start of a tag, usually empty.
    pending: Vec<u8>,
    state: ParserState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    Comment,
    /// Until the end tag of this element.
    Raw(&'static str),
    /// Inside a tag that is too long to buffer.
    OversizedTag,
}

impl HtmlRewriter {
    pub fn new(links: LinkRewriter, gzip: bool) -> HtmlRewriter {
        let codec = gzip.then(|| GzDecoder::new(Vec::new()));
        HtmlRewriter { links, decoder: codec, pending: Vec::new(), state: ParserState::Text }
    }

    /// Consumes a prefix of `bytes` and returns the output that is ready. Compressed input produces
    /// uncompressed output.
    pub fn push(&mut self, bytes: &mut Bytes) -> std::io::Result<Vec<u8>> {
        let mut out = Vec::new();
        match self.decoder.take() {
            None => self.read(&std::mem::take(bytes), &mut out),
            Some(mut codec) => {
                codec.write_all(&bytes.split_to(bytes.len().min(GZIP_CHUNK_BYTES)))?;
                self.read(&std::mem::take(codec.get_mut()), &mut out);
                self.decoder = Some(codec);
            }
        }
        Ok(out)
    }

    pub fn finish(mut self) -> std::io::Result<Vec<u8>> {
        let mut out = Vec::new();
        if let Some(codec) = self.decoder.take() {
            let rest = codec.finish()?;
            self.read(&rest, &mut out);
        }
        out.append(&mut self.pending);
        Ok(out)
    }

    fn read(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        self.pending.extend_from_slice(bytes);
        let held = std::mem::take(&mut self.pending);
        let mut rest = held.as_slice();
        while let Some(taken) = self.step(rest, out) {
            rest = &rest[taken..];
        }
        self.pending = rest.to_vec();
    }

    /// Emits the next token of `rest` and returns its length, or `None` if more input is needed.
    fn step(&mut self, rest: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if rest.is_empty() {
            return None;
        }
        let mut pass = |len: usize| {
            out.extend_from_slice(&rest[..len]);
            Some(len)
        };
        // Returns the length up to `end`. If `end` is not found, excludes a suffix that could be its start.
        let until = |end: &[u8]| match find(rest, end) {
            Some(at) => (at, true),
            None => (rest.len().saturating_sub(end.len() - 1), false),
        };
        match self.state {
            ParserState::Comment => {
                let (len, over) = until(b"-->");
                if over {
                    self.state = ParserState::Text;
                    return pass(len + 3);
                }
                if len == 0 { None } else { pass(len) }
            }
            ParserState::Raw(name) => {
                let (len, over) = until(format!("</{name}").as_bytes());
                if over {
                    self.state = ParserState::Text;
                    return pass(len + 2);
                }
                if len == 0 { None } else { pass(len) }
            }
            ParserState::OversizedTag => match rest.iter().position(|byte| *byte == b'>') {
                Some(at) => {
                    self.state = ParserState::Text;
                    pass(at + 1)
                }
                None => pass(rest.len()),
            },
            ParserState::Text if rest[0] != b'<' => {
                pass(rest.iter().position(|byte| *byte == b'<').unwrap_or(rest.len()))
            }
            ParserState::Text => match rest.get(1)? {
                b'!' if rest.len() < 4 => None,
                b'!' if rest.starts_with(b"<!--") => {
                    self.state = ParserState::Comment;
                    pass(4)
                }
                first if first.is_ascii_alphabetic() => {
                    let Some(len) = tag_len(rest) else {
                        if rest.len() < MAX_TAG_BYTES {
                            return None;
                        }
                        self.state = ParserState::OversizedTag;
                        return pass(rest.len());
                    };
                    let tag = &rest[..len];
                    let name = tag_name(tag);
                    if let Some(raw) =
                        RAW_TEXT_ELEMENTS.iter().find(|raw| name.eq_ignore_ascii_case(raw.as_bytes()))
                    {
                        self.state = ParserState::Raw(raw);
                    }
                    self.write(tag, out);
                    Some(len)
                }
                _ => pass(1),
            },
        }
    }

    /// Writes a complete start tag with its links rewritten.
    fn write(&self, tag: &[u8], out: &mut Vec<u8>) {
        let name = tag_name(tag);
        let linking =
            LINK_ATTRIBUTES.iter().find(|(element, _)| name.eq_ignore_ascii_case(element.as_bytes()));
        let Some((_, linking)) = linking else { return out.extend_from_slice(tag) };
        let mut done = 0;
        for (attribute, value) in attributes(tag) {
            if !linking.iter().any(|one| tag[attribute.clone()].eq_ignore_ascii_case(one.as_bytes())) {
                continue;
            }
            if let Some(to) =
                std::str::from_utf8(&tag[value.clone()]).ok().and_then(|link| self.links.rewrite(link))
            {
                out.extend_from_slice(&tag[done..value.start]);
                out.extend_from_slice(to.as_bytes());
                done = value.end;
            }
        }
        out.extend_from_slice(&tag[done..]);
    }
}

/// Finds `needle`, ignoring ASCII case.
fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    bytes.windows(needle.len()).position(|window| window.eq_ignore_ascii_case(needle))
}

/// Returns the tag's length including its closing `>`. A `>` inside quotes does not close it.
fn tag_len(tag: &[u8]) -> Option<usize> {
    let mut quote = None;
    for (at, byte) in tag.iter().enumerate() {
        match (quote, byte) {
            (Some(open), byte) if open == *byte => quote = None,
            (Some(_), _) => {}
            // A quote begins a value and nothing else.
            (None, b'"' | b'\'') if before(tag, at) == Some(b'=') => quote = Some(*byte),
            (None, b'>') => return Some(at + 1),
            _ => {}
        }
    }
    None
}

fn before(tag: &[u8], at: usize) -> Option<u8> {
    tag[..at].iter().rev().find(|byte| !byte.is_ascii_whitespace()).copied()
}

fn tag_name(tag: &[u8]) -> &[u8] {
    let end = tag.iter().position(|byte| byte.is_ascii_whitespace() || matches!(byte, b'/' | b'>'));
    tag.get(1..end.unwrap_or(tag.len())).unwrap_or_default()
}

type ByteRange = std::ops::Range<usize>;

/// Returns the name and value ranges of a complete tag's attributes, skipping those without a value.
fn attributes(tag: &[u8]) -> Vec<(ByteRange, ByteRange)> {
    let mut found = Vec::new();
    let mut at = 1 + tag_name(tag).len();
    let ends = |from: usize, is_end: &dyn Fn(u8) -> bool| {
        tag[from..].iter().position(|byte| is_end(*byte)).map_or(tag.len(), |len| from + len)
    };
    while at < tag.len() {
        let name = ends(at, &|byte| !byte.is_ascii_whitespace() && !matches!(byte, b'/' | b'>'));
        let name_end = ends(name, &|byte| byte.is_ascii_whitespace() || matches!(byte, b'=' | b'/' | b'>'));
        let equals = ends(name_end, &|byte| !byte.is_ascii_whitespace());
        if tag.get(equals) != Some(&b'=') {
            // Always advance, so that an unexpected byte cannot stall the loop.
            at = name_end.max(at + 1);
            continue;
        }
        let value = ends(equals + 1, &|byte| !byte.is_ascii_whitespace());
        let (from, to) = match tag.get(value) {
            Some(quote @ (b'"' | b'\'')) => (value + 1, ends(value + 1, &|byte| byte == *quote)),
            _ => (value, ends(value, &|byte| byte.is_ascii_whitespace() || byte == b'>')),
        };
        found.push((name..name_end, from..to));
        at = to + 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links() -> LinkRewriter {
        LinkRewriter { base: "/p/proxy".to_owned(), hosts: ["10.1.1.1:80".to_owned(), "api:6443".to_owned()] }
    }

    fn all(page: &mut HtmlRewriter, piece: &[u8]) -> Vec<u8> {
        let mut piece = Bytes::copy_from_slice(piece);
        let mut passed = Vec::new();
        while !piece.is_empty() {
            passed.extend(page.push(&mut piece).unwrap());
        }
        passed
    }

    #[test]
    fn links_lead_through_the_proxy() {
        for (link, expected) in [
            ("/a", Some("/p/proxy/a")),
            ("/", Some("/p/proxy/")),
            ("/a/?q=/b#c", Some("/p/proxy/a/?q=/b#c")),
            ("/p/proxy/a", Some("/p/proxy/a")),
            ("http://10.1.1.1:80/a", Some("/p/proxy/a")),
            ("https://api:6443/a", Some("/p/proxy/a")),
            ("//api:6443/a", Some("/p/proxy/a")),
            ("http://10.1.1.1:80", None),
            ("http://example.com/a", None),
            ("//example.com/a", None),
            ("a/b", None),
            ("?q", None),
            ("", None),
            ("mailto:a@b", None),
        ] {
            assert_eq!(links().rewrite(link).as_deref(), expected, "{link:?}");
        }
    }

    #[test]
    fn pages_keep_all_but_their_links() {
        for (page, expected) in [
            ("<a href=\"/rewriteme\">test</a>", "<a href=\"/p/proxy/rewriteme\">test</a>"),
            ("<A HREF='/x' title=\"/y>\">", "<A HREF='/p/proxy/x' title=\"/y>\">"),
            ("<img alt src=/x longdesc = \"/y\"/>", "<img alt src=/p/proxy/x longdesc = \"/p/proxy/y\"/>"),
            ("<p title=\"/x\">/y</p>", "<p title=\"/x\">/y</p>"),
            ("a < b <3 <", "a < b <3 <"),
            ("<!-- <a href=\"/x\"> --><a href=\"/y\">", "<!-- <a href=\"/x\"> --><a href=\"/p/proxy/y\">"),
            ("<!doctype html><a href=/x>", "<!doctype html><a href=/p/proxy/x>"),
            (
                "<script src=\"/s\">\"<a href='/x'>\"</SCRIPT><a href='/y'>",
                "<script src=\"/p/proxy/s\">\"<a href='/x'>\"</SCRIPT><a href='/p/proxy/y'>",
            ),
            ("<a href=\"/unfinished", "<a href=\"/unfinished"),
            ("<a =\"/x\" href=\"é/\" / = >", "<a =\"/x\" href=\"é/\" / = >"),
        ] {
            for size in [1, 3, 1000] {
                let mut codec = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                codec.write_all(page.as_bytes()).unwrap();
                for (sent, gzip) in [(page.as_bytes().to_vec(), false), (codec.finish().unwrap(), true)] {
                    let mut passing = HtmlRewriter::new(links(), gzip);
                    let mut got = Vec::new();
                    for piece in sent.chunks(size) {
                        got.extend(all(&mut passing, piece));
                    }
                    got.extend(passing.finish().unwrap());
                    assert_eq!(
                        String::from_utf8(got).unwrap(),
                        expected,
                        "in pieces of {size}, packed: {gzip}"
                    );
                }
            }
        }
    }

    #[test]
    fn unterminated_tag_is_not_buffered_forever() {
        let mut page = HtmlRewriter::new(links(), false);
        let mut passed = 0;
        for _ in 0..100 {
            passed += all(&mut page, &[b"<a href=\"", [b'x'; 8000].as_slice()].concat()).len();
            assert!(page.pending.len() <= MAX_TAG_BYTES + 9000, "{}", page.pending.len());
        }
        assert_eq!(passed + page.finish().unwrap().len(), 100 * 8009);
    }

    #[test]
    fn gzip_bomb_is_decompressed_in_chunks() {
        let mut codec = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        codec.write_all(&vec![b' '; 50 << 20]).unwrap();
        let mut bomb = Bytes::from(codec.finish().unwrap());
        let mut page = HtmlRewriter::new(links(), true);
        let mut passed = 0;
        while !bomb.is_empty() {
            let piece = page.push(&mut bomb).unwrap().len();
            assert!(piece <= 2 << 20, "{piece} bytes at once");
            passed += piece;
        }
        assert_eq!(passed + page.finish().unwrap().len(), 50 << 20);
    }
}
