//! The name, look and links under which the operator offers the service.
//!
//! Anyone can read these values, and the console and mail show them. They are therefore checked strictly.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::FieldProblem;

const DEFAULT_NAME: &str = "Roadstead";

/// The name must fit into the console's top bar and a mail's subject.
const MAX_NAME_CHARS: usize = 40;

/// With the other fields, it must fit into a request of 64 KiB. This allows an image of 42 KiB.
pub const MAX_LOGO_CHARS: usize = 57_600;

/// A link must fit on one line of a mail (RFC 5322, 2.1.1).
const MAX_LINK_CHARS: usize = 500;

/// The start of a logo of each format, including the file's signature. SVG is missing because it can contain scripts.
const LOGO_PREFIXES: [&str; 3] =
    ["data:image/png;base64,iVBORw0KGg", "data:image/jpeg;base64,/9j/", "data:image/webp;base64,UklGR"];

/// The operator's name, look and links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Branding {
    /// The service's name in the console and in mail. The default is `Roadstead`.
    #[schema(value_type = Option<String>, min_length = 1, max_length = 40)]
    pub name: String,
    /// A PNG, JPEG or WebP image of at most 42 KiB, as a `data:` URL in base64.
    #[schema(
        max_length = 57600,
        pattern = "^data:image/(png;base64,iVBORw0KGg|jpeg;base64,/9j/|webp;base64,UklGR)[A-Za-z0-9+/=]*$"
    )]
    pub logo: Option<String>,
    /// The color of buttons and links, such as `#0b5a78`.
    #[schema(pattern = "^#[0-9a-fA-F]{6}$")]
    pub accent_color: Option<String>,
    /// An `https:` or `mailto:` URL at which customers get help.
    #[schema(max_length = 500, pattern = "^(https://|mailto:)[!-~]+$")]
    pub support_url: Option<String>,
    /// The terms of service.
    #[schema(max_length = 500, pattern = "^(https://|mailto:)[!-~]+$")]
    pub terms_url: Option<String>,
    /// The privacy policy.
    #[schema(max_length = 500, pattern = "^(https://|mailto:)[!-~]+$")]
    pub privacy_url: Option<String>,
    /// A status page, which should not depend on this fleet.
    #[schema(max_length = 500, pattern = "^(https://|mailto:)[!-~]+$")]
    pub status_url: Option<String>,
}

impl Default for Branding {
    fn default() -> Branding {
        Branding {
            name: DEFAULT_NAME.to_owned(),
            logo: None,
            accent_color: None,
            support_url: None,
            terms_url: None,
            privacy_url: None,
            status_url: None,
        }
    }
}

impl Branding {
    /// Returns the label, the field's JSON pointer and the URL of each link that is set.
    pub fn links(&self) -> impl Iterator<Item = (&'static str, &'static str, &str)> {
        [
            ("Support", "/support_url", &self.support_url),
            ("Status", "/status_url", &self.status_url),
            ("Terms", "/terms_url", &self.terms_url),
            ("Privacy", "/privacy_url", &self.privacy_url),
        ]
        .into_iter()
        .filter_map(|(label, field, url)| Some((label, field, url.as_deref()?)))
    }

    /// Returns one problem per invalid field.
    pub fn validate(&self) -> Vec<FieldProblem> {
        let mut problems = Vec::new();
        if self.name.trim().is_empty()
            || self.name.chars().count() > MAX_NAME_CHARS
            || self.name.contains(char::is_control)
        {
            let detail = format!("must have 1 to {MAX_NAME_CHARS} characters on one line");
            problems.push(FieldProblem::new("/name", detail));
        }
        if self.logo.as_deref().is_some_and(|logo| !is_logo(logo)) {
            let detail = "must be a PNG, JPEG or WebP image of at most 42 KiB, as a data: URL in base64";
            problems.push(FieldProblem::new("/logo", detail));
        }
        if self.accent_color.as_deref().is_some_and(|color| !is_color(color)) {
            problems.push(FieldProblem::new("/accent_color", "must have the form #0b5a78"));
        }
        for (_, field, _) in self.links().filter(|(_, _, url)| !is_link(url)) {
            let detail = format!(
                "must start with https:// or mailto:, and have at most {MAX_LINK_CHARS} ASCII characters"
            );
            problems.push(FieldProblem::new(field, detail));
        }
        problems
    }
}

/// Returns the logo for a file in `base64`, or `None` if its format is not allowed.
pub fn logo_url(base64: &str) -> Option<String> {
    LOGO_PREFIXES.into_iter().find_map(|prefix| {
        let (head, signature) = prefix.split_once(',')?;
        base64.starts_with(signature).then(|| format!("{head},{base64}"))
    })
}

fn is_logo(text: &str) -> bool {
    let is_base64 =
        |rest: &str| rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));
    text.len() <= MAX_LOGO_CHARS
        && LOGO_PREFIXES.into_iter().any(|prefix| text.strip_prefix(prefix).is_some_and(is_base64))
}

/// Returns true for a color such as `#0b5a78`.
pub fn is_color(text: &str) -> bool {
    let digits = text.strip_prefix('#').unwrap_or_default();
    digits.len() == 6 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_link(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("mailto:")).unwrap_or_default();
    !rest.is_empty() && text.len() <= MAX_LINK_CHARS && rest.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_that_could_run_a_script_or_forge_a_header_is_valid() {
        let large = format!("data:image/png;base64,iVBORw0KGg{}", "A".repeat(MAX_LOGO_CHARS));
        for (field, value, is_valid) in [
            ("name", "Nördlicht Cloud", true),
            ("name", " ", false),
            ("name", "Acme\r\nBcc: eve@example.com", false),
            ("logo", "data:image/png;base64,iVBORw0KGgoAAA==", true),
            ("logo", "data:image/svg+xml;base64,PHN2Zz4=", false),
            ("logo", "data:image/png;base64,PHN2Zz4=", false),
            ("logo", "data:image/png;base64,iVBORw0KGg\"onerror=\"x", false),
            ("logo", "https://example.com/logo.png", false),
            ("logo", &large, false),
            ("accent_color", "#0B5a78", true),
            ("accent_color", "red;x:y", false),
            ("support_url", "mailto:help@example.com", true),
            ("terms_url", "https://example.com/terms", true),
            ("privacy_url", "javascript:alert(1)", false),
            ("status_url", "https://example.com/\nSupport: x", false),
        ] {
            let branding: Branding = serde_json::from_value(json!({field: value})).unwrap();
            assert_eq!(branding.validate().is_empty(), is_valid, "{field}: {value:.60}");
        }
    }

    #[test]
    fn a_file_gets_the_media_type_of_its_signature() {
        assert_eq!(logo_url("/9j/4A==").as_deref(), Some("data:image/jpeg;base64,/9j/4A=="));
        assert_eq!(logo_url("PHN2Zz4="), None);
    }
}
