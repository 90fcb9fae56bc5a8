//! Tests sign-up, invitations and password resets with the CLI and a real SMTP server.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, SmtpServer, TestFleet};

#[test]
#[ignore = "needs an SMTP server; run `cargo xtask test --system`"]
fn a_company_signs_up_and_invites_by_email() -> Result<()> {
    let smtp = SmtpServer::start()?;
    let extra_args =
        vec!["--sign-up".to_owned(), "--sign-up-approval".to_owned(), format!("--smtp-url={}", smtp.url())];
    let fleet = TestFleet::start(FleetOptions { demo: false, extra_args, ..FleetOptions::default() })?;
    let home = tempfile::tempdir()?;
    let server = format!("https://{}", fleet.manager);
    let password = home.path().join("password");
    let link = home.path().join("link");
    // Returns everything that the command printed.
    let run = |line: &str, expected_code: i32| -> Result<String> {
        let mut args = line.split(' ');
        let mut command = fleet.bare_command(args.next().context("no verb")?);
        command.args(args).current_dir(home.path()).env("ROADSTEAD_CONFIG", home.path().join("config"));
        command.env("ROADSTEAD_SERVER", &server).env("ROADSTEAD_CA_FILE", fleet.data().join("fleet-ca.pem"));
        let output = command.stdin(Stdio::from(std::fs::File::open(&password)?)).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == Some(expected_code), "{line}: {}: {text}", output.status);
        Ok(text)
    };
    let login = format!("login {server} --email ann@example.com --password-stdin");

    std::fs::write(&password, "correct horse battery")?;
    run("account sign-up ann@example.com", 0)?;
    let received = smtp.link("ann@example.com")?;
    ensure!(received.starts_with(&format!("{server}/sign-up#rsl_")), "{received}");
    std::fs::write(&link, received)?;
    let confirmed = run("account confirm-sign-up acme --code-file link --name Ann --password-stdin", 0)?;
    ensure!(confirmed.contains("must approve"), "{confirmed}");
    for (action, expected) in [(&["list"][..], "ann@example.com"), (&["approve", "acme"], "was sent")] {
        let output = fleet.command("fleet").arg("sign-up").args(action).output()?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(expected), "{action:?}: {output:?}");
    }
    run(&login, 0)?;

    let invited = run("member create bob@example.com --org acme --role billing", 0)?;
    ensure!(!invited.contains("rsi_"), "{invited}");

    run("account reset-password ann@example.com", 0)?;
    std::fs::write(&link, smtp.link("ann@example.com")?)?;
    std::fs::write(&password, "another horse battery")?;
    run("account set-password --code-file link --password-stdin", 0)?;
    run("account session list", 4)?;

    std::fs::write(&link, smtp.link("bob@example.com")?)?;
    run(&format!("login {server} --invitation-file link --name Bob --password-stdin"), 0)?;
    run("org get acme", 0)?;

    drop(smtp);
    run(&login, 0)?;
    let refused = run("member create cat@example.com --org acme --role viewer", 6)?;
    ensure!(refused.contains("mail server"), "{refused}");
    ensure!(!run("member list --org acme", 0)?.contains("cat@"));
    // An unknown address gets the same response as a known one.
    run("account reset-password nobody@example.com", 6).map(drop)
}
