//! `roadstead link …`.
//!
//! Not here: the operator's commands (`fleet_links`).

use anyhow::{Result, bail};
use client_rest::{ClientError, UnconfirmedChanges};
use fleet_model::link::{
    CreateLink, CreateLinkToken, Link, LinkInvitation, LinkStatus, OrganizationLink, UpdateLink,
};
use serde::Serialize;

use super::people::describe_delivery;
use super::{FleetSession, nothing_to_change, whole_seconds};
use crate::args::OutputFormat;
use crate::args::links::{CreateLinkArgs, LinkCommand, ShareArgs, UpdateLinkArgs};
use crate::exit::CliError;
use crate::output::{
    TableColumns, age, format_deadline, print_document, print_fields, print_line, print_list, print_result,
    print_stderr, sanitize,
};

const LINK_COLUMNS: TableColumns<Link> = TableColumns {
    names: &["NAME", "SERVICE", "ACCESS", "SHARED", "AGE", "URL"],
    optional: &["AGE", "SHARED"],
    row: |link| {
        vec![
            link.name.to_string(),
            link.target.to_string(),
            format_access(is_public(link), link.disabled_reason.is_some()),
            link.shared_with.len().to_string(),
            age(link.created_at),
            link.url.clone(),
        ]
    },
};

const ORGANIZATION_LINK_COLUMNS: TableColumns<OrganizationLink> = TableColumns {
    names: &["NAME", "CLUSTER", "ACCESS", "URL"],
    optional: &["ACCESS"],
    row: |link| {
        vec![
            link.name.to_string(),
            link.cluster.clone(),
            format_access(link.public, link.disabled),
            link.url.clone(),
        ]
    },
};

#[derive(Serialize)]
struct LinkWithStatus {
    #[serde(flatten)]
    link: Link,
    status: LinkStatus,
}

pub(super) async fn run(fleet: &FleetSession, command: LinkCommand) -> Result<()> {
    let client = &fleet.client;
    match command {
        LinkCommand::Create(args) => create(fleet, args).await,
        LinkCommand::List { cluster, org_args, output_args } => {
            let org = fleet.org(&org_args).await?;
            let output = output_args.output;
            match cluster {
                Some(cluster) => print_list(output, &client.links(&org, cluster).await?, &LINK_COLUMNS),
                None => {
                    print_list(output, &client.organization_links(&org).await?, &ORGANIZATION_LINK_COLUMNS)
                }
            }
        }
        LinkCommand::Get { target, name, output_args } => {
            let target = fleet.cluster(&target).await?;
            let link = client.link(&target.org, &target.cluster, &name).await?;
            let status = client.link_status(&target.org, &target.cluster, &name).await?;
            print_link(output_args.output, link, status)
        }
        LinkCommand::Update(args) => {
            let patch = to_patch(&args)?;
            let target = fleet.cluster(&args.target).await?;
            let link = client.update_link(&target.org, &target.cluster, &args.name, &patch).await?;
            let sentence = format!("Link {} leads to {}. {}", link.name, link.target, describe_access(&link));
            print_result(args.output_args.output, &link, &sentence)
        }
        LinkCommand::Share(args) => share(fleet, args).await,
        LinkCommand::Unshare(args) => unshare(fleet, args).await,
        LinkCommand::Token { target, name, expires_in, output_args } => {
            let target = fleet.cluster(&target).await?;
            let request = CreateLinkToken { ttl_seconds: expires_in.map(whole_seconds) };
            let token = client.create_link_token(&target.org, &target.cluster, &name, &request).await?;

            // Standard output has only the token, so that a script can put it into a header.
            let expiry = format_deadline(token.expires_at);
            print_stderr(&format!("Send the token in the header {}. It expires at {expiry}.", token.header));
            print_result(output_args.output, &token, &token.token)
        }
        LinkCommand::Delete { target, name, yes_arg } => {
            let target = fleet.cluster(&target).await?;
            yes_arg.confirm(&format!("delete link {name} of cluster {target}"))?;
            client.delete_link(&target.org, &target.cluster, &name).await?;
            Ok(print_line(&format!("Deleted link {name}."))?)
        }
    }
}

async fn create(fleet: &FleetSession, args: CreateLinkArgs) -> Result<()> {
    let target = fleet.cluster(&args.target).await?;
    let request = CreateLink {
        name: args.name,
        target: args.service,
        host_header: args.host_header,
        public: args.public,
        shared_with: args.shared_with,
    };
    let link = fleet.client.create_link(&target.org, &target.cluster, &request).await?;

    // Standard output has only the URL, for scripts.
    print_result(args.output_args.output, &link, &link.url)?;
    if args.output_args.output.is_table() {
        print_stderr(&describe_sharing(&link));
    }

    // The command succeeds anyway, because the link exists, and serves as soon as its Service does.
    match fleet.client.link_status(&target.org, &target.cluster, &link.name).await {
        Ok(status) if status.serving => {}
        Ok(status) => {
            print_stderr(&sanitize(&format!("warning: the link cannot serve yet: {}", status.message)));
        }
        Err(error) => {
            print_stderr(&sanitize(&format!("warning: failed to find out whether the link serves: {error}")));
        }
    }
    Ok(())
}

fn to_patch(args: &UpdateLinkArgs) -> Result<UpdateLink> {
    let changes_host_header = args.host_header.is_some() || args.no_host_header;
    let patch = UpdateLink {
        target: args.service.clone(),
        host_header: changes_host_header.then(|| args.host_header.clone()),
        public: (args.public || args.private).then_some(args.public),
        shared_with: None,
    };
    if patch == UpdateLink::default() { Err(nothing_to_change()) } else { Ok(patch) }
}

async fn share(fleet: &FleetSession, args: ShareArgs) -> Result<()> {
    let target = fleet.cluster(&args.target).await?;

    // Only this response has the invitation codes, so it is printed even if an edge has not confirmed the change.
    let unconfirmed = UnconfirmedChanges::default();
    let client = fleet.client.clone().with_unconfirmed_changes(unconfirmed.clone());
    let link = client.change_link_shares(&target.org, &target.cluster, &args.name, &args.people, &[]).await?;
    let sentences = format!("Shared {}\n{}", link.url, describe_sharing(&link));
    print_result(args.output_args.output, &link, &sentences)?;

    match unconfirmed.take().pop() {
        Some(change) => Err(ClientError::Unconfirmed(change).into()),
        None => Ok(()),
    }
}

async fn unshare(fleet: &FleetSession, args: ShareArgs) -> Result<()> {
    let client = &fleet.client;
    let target = fleet.cluster(&args.target).await?;

    // A misspelled address must not look like a removal.
    let link = client.link(&target.org, &target.cluster, &args.name).await?;
    if let Some(person) = args.people.iter().find(|person| !link.shared_with.contains(person)) {
        let message = format!("link {} is not shared with {person}, so nothing was changed", link.name);
        bail!(CliError::NotFound(message));
    }

    let link = client.change_link_shares(&target.org, &target.cluster, &args.name, &[], &args.people).await?;
    let people = args.people.join(", ");
    let sentence =
        format!("Link {} is no longer shared with {people}. {}", link.name, describe_access(&link));
    print_result(args.output_args.output, &link, &sentence)
}

fn print_link(output: OutputFormat, link: Link, status: LinkStatus) -> Result<()> {
    if !output.is_table() {
        return print_document(output, &LinkWithStatus { link, status });
    }

    let state =
        if status.serving { "serving".to_owned() } else { format!("not serving: {}", status.message) };
    let fields = [
        ("Name", Some(link.name.to_string())),
        ("Cluster", Some(link.cluster.clone())),
        ("URL", Some(link.url.clone())),
        ("Status", Some(state)),
        ("Turned off", link.disabled_reason.clone()),
        ("Service", Some(link.target.to_string())),
        ("Host header", link.host_header.clone()),
        ("Access", Some(format_access(is_public(&link), false))),
        ("Not public", link.public_refusal.clone()),
        ("Shared with", (!link.shared_with.is_empty()).then(|| link.shared_with.join(", "))),
        ("Created by", Some(link.created_by.clone())),
        ("Age", Some(age(link.created_at))),
    ];
    let fields: Vec<(&str, String)> =
        fields.into_iter().filter_map(|(label, value)| Some((label, value?))).collect();
    print_fields(&fields)
}

/// Returns false also for a public link that a rule keeps private.
fn is_public(link: &Link) -> bool {
    link.public && link.public_refusal.is_none()
}

pub(super) fn format_access(is_public: bool, is_disabled: bool) -> String {
    let access = match (is_disabled, is_public) {
        (true, _) => "disabled",
        (false, true) => "public",
        (false, false) => "private",
    };
    access.to_owned()
}

/// Says who can open the link now.
fn describe_access(link: &Link) -> String {
    if let Some(reason) = &link.disabled_reason {
        return format!("Nobody can open it, because the operator has turned it off: {reason}");
    }
    if is_public(link) {
        return "Anyone can open it without signing in.".to_owned();
    }

    let namespace = &link.target.namespace;
    let mut text = format!("It is private, and needs a sign-in with edit in the namespace {namespace}");
    if !link.shared_with.is_empty() {
        text += &format!(", or as one of: {}", link.shared_with.join(", "));
    }
    text + "."
}

/// Says who can open the link, and where the invitations of its new guests are.
fn describe_sharing(link: &Link) -> String {
    let mut lines = vec![describe_access(link)];
    for LinkInvitation { email, invitation, invitation_folder } in &link.invitations {
        lines.push(format!("Invited {email} as guest. The invitation works once, for a week."));
        lines.push(describe_delivery(invitation.as_deref(), invitation_folder.as_deref()));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    fn link(changes: &Value) -> Link {
        let mut link = json!({
            "id": "01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10",
            "name": "web",
            "cluster": "shop",
            "url": "https://web--shop-k3x9ab.apps.example.net",
            "target": {"namespace": "web", "service": "api", "port": "80"},
            "public": false,
            "shared_with": [],
            "created_by": "ann@example.com",
            "created_at": "2026-01-02T15:04:05Z",
        });
        fleet_model::merge_patch::apply(&mut link, changes);
        serde_json::from_value(link).unwrap()
    }

    #[test]
    fn an_update_changes_only_what_its_options_name() {
        #[derive(Parser)]
        struct UpdateCommand {
            #[command(flatten)]
            args: UpdateLinkArgs,
        }

        let target = json!({"namespace": "web", "service": "api", "port": "http"});
        for (options, expected) in [
            ("--service web/api:http", Some(json!({"target": target}))),
            ("--host-header shop.example.com", Some(json!({"host_header": "shop.example.com"}))),
            ("--host-header App.Example.COM", Some(json!({"host_header": "app.example.com"}))),
            ("--no-host-header", Some(json!({"host_header": null}))),
            ("--public", Some(json!({"public": true}))),
            ("--private", Some(json!({"public": false}))),
            ("", None),
            ("--public --private", None),
            ("--host-header shop.example.com --no-host-header", None),
            ("--service api:80", None),
        ] {
            let words = ["update", "web"].into_iter().chain(options.split_whitespace());
            let command = UpdateCommand::try_parse_from(words).ok();
            let patch = command.and_then(|command| to_patch(&command.args).ok());
            assert_eq!(patch.map(|patch| json!(patch)), expected, "{options}");
        }
    }

    #[test]
    fn a_link_is_shown_with_its_effective_access() {
        for (changes, column, sentence_end) in [
            (json!({}), "private", "the namespace web."),
            (json!({"shared_with": ["bob@example.com"]}), "private", "or as one of: bob@example.com."),
            (json!({"public": true}), "public", "without signing in."),
            (
                json!({"public": true, "public_refusal": "the plan forbids it"}),
                "private",
                "the namespace web.",
            ),
            (json!({"public": true, "disabled_reason": "phishing"}), "disabled", "turned it off: phishing"),
        ] {
            let link = link(&changes);
            assert_eq!((LINK_COLUMNS.row)(&link)[2], column, "{changes}");
            assert!(describe_access(&link).ends_with(sentence_end), "{}", describe_access(&link));
        }
    }

    #[test]
    fn the_list_of_an_organization_marks_a_disabled_link() {
        for (disabled, expected) in [(false, "public"), (true, "disabled")] {
            let link = OrganizationLink {
                name: "web".parse().unwrap(),
                cluster: "shop".to_owned(),
                url: String::new(),
                public: true,
                disabled,
            };
            assert_eq!((ORGANIZATION_LINK_COLUMNS.row)(&link)[2], expected);
        }
    }

    #[test]
    fn an_invitation_in_a_folder_is_left_to_the_operator() {
        let invitations = json!([{"email": "bob@example.com", "invitation_folder": "/data/mail"}]);
        let text = describe_sharing(&link(&json!({"invitations": invitations})));
        assert!(text.ends_with("Its operator finds the invitation there:\n/data/mail"), "{text}");
    }

    #[test]
    fn each_invitation_code_follows_its_guest() {
        let invitations = json!([
            {"email": "bob@example.com", "invitation": "rsi_1"},
            {"email": "eve@example.com", "invitation": "rsi_2"},
        ]);
        let text = describe_sharing(&link(&json!({"invitations": invitations})));

        let is_guest_or_code = |word: &&str| word.contains('@') || word.starts_with("rsi_");
        let actual: Vec<&str> = text.split_whitespace().filter(is_guest_or_code).collect();
        assert_eq!(actual, ["bob@example.com", "rsi_1", "eve@example.com", "rsi_2"]);
    }
}
