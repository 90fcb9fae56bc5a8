//! Command-line definitions for `roadstead link` and `roadstead fleet link`.

use std::convert::Infallible;
use std::time::Duration;

use base_ids::Slug;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use fleet_model::ClusterRef;
use fleet_model::link::{LinkTarget, MAX_NAME_BYTES, share_principal};

use super::{Changes, ClusterArgs, Destroys, OrgArgs, OutputArgs, Reads, YesArg, examples, parse_duration};

#[derive(Debug, Subcommand)]
pub enum LinkCommand {
    /// Give a Service an HTTPS address, and print its URL
    ///
    /// The link is private: people with `edit` in the Service's namespace can open it after signing in.
    #[command(after_help = examples(&[
        "roadstead link create web --cluster shop --service web/api:80",
        "roadstead link create web --cluster pr-123 --service web/api:http --share ann@example.com",
        "roadstead link create shop --cluster shop --service traefik/traefik:80 --host-header shop.example.com",
    ]))]
    Create(CreateLinkArgs),
    /// List the links that you can open, or those of one cluster
    #[command(after_help = examples(&["roadstead link list", "roadstead link list --cluster shop"]))]
    List {
        /// Name or ID of a cluster. Lists its links with their Services and shares
        #[arg(long, short)]
        cluster: Option<ClusterRef>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show a link, and why it cannot serve
    #[command(after_help = examples(&["roadstead link get web --cluster shop"]))]
    Get {
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        /// Name of the link
        #[arg(value_parser = parse_name)]
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a link's Service or Host header, or make it public or private. Its URL stays the same
    #[command(after_help = examples(&[
        "roadstead link update web --cluster shop --service web/api:8080",
        "roadstead link update web --cluster shop --public",
    ]))]
    Update(UpdateLinkArgs),
    /// Let more people open a link
    ///
    /// Someone who is no member of the organization is invited as a guest, and gets nothing but the link.
    #[command(after_help = examples(&["roadstead link share web ann@example.com --cluster shop"]))]
    Share(ShareArgs),
    /// Stop sharing a link with some people, and end their sessions
    #[command(after_help = examples(&["roadstead link unshare web ann@example.com --cluster shop"]))]
    Unshare(ShareArgs),
    /// Print a short-lived token with which a script opens one link
    ///
    /// The script sends it in the header Roadstead-Link-Token.
    #[command(after_help = examples(&["roadstead link token web --cluster shop --expires-in 15m"]))]
    Token {
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        /// Name of the link
        #[arg(value_parser = parse_name)]
        name: Slug,
        /// Lifetime of the token, at most 12h. Default: 1h
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        expires_in: Option<Duration>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a link, and close its connections
    #[command(after_help = examples(&["roadstead link delete web --cluster shop"]))]
    Delete {
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        /// Name of the link
        #[arg(value_parser = parse_name)]
        name: Slug,
        #[command(flatten)]
        yes_arg: YesArg,
    },
}

#[derive(Debug, Args)]
pub struct CreateLinkArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Changes>,
    /// Name of the link, with which its host name begins
    #[arg(value_parser = parse_name)]
    pub name: Slug,
    /// Service to which the link leads. The port is a number or a name
    #[arg(long, value_name = "NAMESPACE/SERVICE:PORT")]
    pub service: LinkTarget,
    /// Host header to send, such as the name that an ingress controller's routes expect. Default: the link's host name
    #[arg(long, value_parser = parse_host_header, value_name = "HOST")]
    pub host_header: Option<String>,
    /// Let anyone open the link without signing in. Requires admin rights on the cluster
    #[arg(long)]
    pub public: bool,
    /// Also let this person open the link: an email address, or sso:NAME. May be repeated
    #[arg(long = "share", value_parser = parse_person, value_name = "EMAIL")]
    pub shared_with: Vec<String>,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct UpdateLinkArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Changes>,
    /// Name of the link
    #[arg(value_parser = parse_name)]
    pub name: Slug,
    /// Service to which the link leads. The port is a number or a name
    #[arg(long, value_name = "NAMESPACE/SERVICE:PORT")]
    pub service: Option<LinkTarget>,
    /// Host header to send, such as the name that an ingress controller's routes expect
    #[arg(long, value_parser = parse_host_header, value_name = "HOST")]
    pub host_header: Option<String>,
    /// Send the link's own host name again
    #[arg(long, conflicts_with = "host_header")]
    pub no_host_header: bool,
    /// Let anyone open the link without signing in. Requires admin rights on the cluster
    #[arg(long)]
    pub public: bool,
    /// Require a sign-in again
    #[arg(long, conflicts_with = "public")]
    pub private: bool,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct ShareArgs {
    #[command(flatten)]
    pub target: ClusterArgs<Changes>,
    /// Name of the link
    #[arg(value_parser = parse_name)]
    pub name: Slug,
    /// Email addresses, or sso:NAME for people who use single sign-on
    #[arg(required = true, value_parser = parse_person, value_name = "EMAIL")]
    pub people: Vec<String>,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub enum FleetLinkCommand {
    /// List the links of all organizations, or find the owner of one
    #[command(after_help = examples(&[
        "roadstead fleet link list",
        "roadstead fleet link list --host web--shop-k3x9ab.apps.example.net",
    ]))]
    List {
        /// Only the link with this host name or URL
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        host: Option<String>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Turn off one link, and close its connections
    ///
    /// Its organization cannot turn it on again, not even by deleting and creating it.
    #[command(after_help = examples(&[
        "roadstead fleet link disable web--shop-k3x9ab.apps.example.net --reason phishing",
    ]))]
    Disable {
        /// Host name, URL or ID of the link
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        link: String,
        /// Reason that the organization's members see
        #[arg(long, value_name = "TEXT")]
        reason: String,
        #[command(flatten)]
        yes_arg: YesArg,
    },
    /// Turn a link on again
    #[command(after_help = examples(&["roadstead fleet link enable web--shop-k3x9ab.apps.example.net"]))]
    Enable {
        /// Host name, URL or ID of the link
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        link: String,
    },
}

/// A link's name is shorter than other names, because it shares a DNS label with that of its cluster.
fn parse_name(text: &str) -> Result<Slug, String> {
    let name = text.parse::<Slug>().ok().filter(|_| text.len() <= MAX_NAME_BYTES && !text.contains("--"));
    name.ok_or_else(|| {
        format!(
            "must be 1 to {MAX_NAME_BYTES} lowercase letters, digits and single hyphens, starting with a letter and \
             not ending in a hyphen"
        )
    })
}

/// Host names are case-insensitive, and the manager accepts only lowercase.
fn parse_host_header(text: &str) -> Result<String, Infallible> {
    Ok(text.to_ascii_lowercase())
}

/// Returns the form that the manager stores, so that `unshare` finds a person in any spelling.
fn parse_person(text: &str) -> Result<String, String> {
    share_principal(text).ok_or_else(|| {
        "must be an email address, or sso:NAME for a person who uses single sign-on".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_name_is_told_the_limit_of_links() {
        assert!(parse_name(&"a".repeat(30)).is_ok());
        for name in ["Web".to_owned(), "web--shop".to_owned(), "a".repeat(31)] {
            assert!(parse_name(&name).unwrap_err().contains("1 to 30"), "{name}");
        }
    }
}
