//! Join tokens are tried before they are handed out, are good for joining alone, and can be taken back.

use anyhow::{Context, Result, ensure};
use dev_testkit::{Fleet, Kubectl, Options};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::JoinCommand;

#[test]
fn a_token_is_tried_first_scoped_and_revocable() -> Result<()> {
    let fleet = Fleet::start(Options::default())?;
    let secrets = || fleet.kubectl().ok("-n kube-system get secrets -o name");
    let before = secrets()?;
    let gateway = Pid::from_raw(*fleet.children("gateway")?.first().context("no gateway")?);
    kill(gateway, Signal::SIGSTOP)?;
    let refused = JoinCommand::print(&fleet);
    kill(gateway, Signal::SIGCONT)?;
    let said =
        format!("{:#}", refused.err().context("a token was returned although the gateway is unreachable")?);
    ensure!(said.contains("the cluster is not reachable through the gateway"), "{said}");
    ensure!(secrets()? == before, "the token that failed was not revoked");

    let command = JoinCommand::print(&fleet)?;
    let token = command.value("--token")?;
    let mut config: Value = serde_yaml::from_str(&std::fs::read_to_string(fleet.demo_kubeconfig())?)?;
    config["users"][0]["user"] = json!({"token": token});
    let file = fleet.data().join("token.conf");
    std::fs::write(&file, config.to_string())?;
    let holder = Kubectl::new(&file);
    holder.ok("get csr")?;
    for words in ["get secrets -n kube-system", "get pods", "create configmap mine", "delete node any"] {
        let ran = holder.run(words)?;
        ensure!(ran.stderr.contains("forbidden"), "{words}: {ran:?}");
    }
    fleet.roadstead(&["cluster", "delete-join-token", "demo", &token[..6]])?;
    let ran = holder.run("get csr")?;
    ensure!(ran.stderr.contains("Unauthorized"), "{ran:?}");
    Ok(())
}
