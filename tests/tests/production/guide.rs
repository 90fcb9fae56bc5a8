//! Builds the fleet by running the commands of the guide `docs/operations/systemd.md`.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::lab::{Lab, MACHINES, eventually, machines, yaml_lines, zone_of};

/// Returns the shell code blocks below a heading of the guide.
///
/// The machines have the binary already, and no systemd. Commands that need a package manager are left out, and
/// so is `--install`. The caller starts each service instead.
pub fn blocks(heading: &str) -> Result<Vec<String>> {
    let guide = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/systemd.md"))?;
    let (_, rest) = guide.split_once(&format!("\n## {heading}\n")).context(heading.to_owned())?;
    let section = rest.split("\n##").next().unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1).filter_map(|block| block.split("```").next());
    Ok(blocks.map(without_install).collect())
}

fn without_install(commands: &str) -> String {
    commands.replace(" --install", "")
}

/// Runs the guide from empty machines up to a fleet with all members online.
pub fn set_up_fleet(lab: &mut Lab) -> Result<()> {
    let database_url = lab.postgres.database()?;
    for manager in machines("manager") {
        fs::write(lab.path_on(manager, "/etc/roadstead/database.url"), &database_url)?;
    }
    let [configure, init] =
        <[String; 2]>::try_from(blocks("Start the first manager")?).ok().context("two blocks")?;
    configure_manager(lab, "manager-1", &configure)?;
    lab.run_on("manager-1", &init)?;
    lab.service("start", ["manager-1"])?;

    // The guide does this with scp.
    fs::copy(lab.path_on("manager-1", "/etc/roadstead/fleet.key"), lab.path("fleet.key"))?;
    add_second_manager(lab)?;
    sign_in(lab)?;
    join_members(lab)
}

/// Writes the guide's configuration for `manager`, with the test's bucket.
pub fn configure_manager(lab: &Lab, manager: &str, configure: &str) -> Result<()> {
    let zone = zone_of(manager);
    let options = format!("  options:\n{}", yaml_lines(&lab.s3.options(), "    "));
    let script = configure
        .replace("manager-1", manager)
        .replace("zone: a", &format!("zone: {zone}"))
        .replace("s3://example-backups/fleet", &lab.s3.url())
        .replace("  options: {aws_region: eu-west-1}\n", &options);
    lab.run_on(manager, &script)?;
    let credentials = yaml_lines(&lab.s3.credentials(), "");
    Ok(fs::write(lab.path_on(manager, "/etc/roadstead/backup-credentials.yaml"), credentials)?)
}

pub fn add_second_manager(lab: &Lab) -> Result<()> {
    fs::copy(lab.path("fleet.key"), lab.path_on("manager-2", "/etc/roadstead/fleet.key"))?;
    configure_manager(lab, "manager-2", &blocks("Start the first manager")?[0])?;
    lab.run_on("manager-2", &blocks("Add a second manager")?.concat())?;
    lab.service("start", ["manager-2"])
}

/// Signs in on the workstation with the files of the first manager.
pub fn sign_in(lab: &Lab) -> Result<()> {
    for file in ["admin.token", "fleet-ca.pem"] {
        fs::copy(lab.path_on("manager-1", "/var/lib/roadstead-manager").join(file), lab.path(file))?;
    }
    let commands = blocks("Sign in")?.concat();
    eventually(|| lab.run(&commands)).map(drop)
}

/// Enrolls and starts all cells and gateways.
pub fn join_members(lab: &Lab) -> Result<()> {
    for (name, zone) in MACHINES.into_iter().filter(|(name, _)| !name.starts_with("manager")) {
        let heading = if name.starts_with("cell") { "Add cells" } else { "Add gateways" };
        let join = lab.run(&blocks(heading)?[0].replace("--zone a", &format!("--zone {zone}")))?;
        lab.run_on(name, &without_install(&join))?;
        if name.starts_with("gateway") {
            // The defaults suit a load balancer's health checks, and would add minutes to the upgrades.
            lab.run_on(name, "printf 'drainDelay: 0s\\ndrainTimeout: 2s\\n' >> /etc/roadstead/gateway.yaml")?;
        }
        lab.service("start", [name])?;
    }
    wait_until_healthy(lab)
}

/// Waits until all members are online, and all replicas are reachable from both managers.
pub fn wait_until_healthy(lab: &Lab) -> Result<()> {
    eventually(|| {
        for manager in machines("manager") {
            let metrics = lab.run(&format!("curl --silent --fail http://{manager}.internal:9440/metrics"))?;
            let count = |prefix: &str| {
                metrics
                    .lines()
                    .filter(|line| line.starts_with(prefix) && super::sample_value(line) == 1.0)
                    .count()
            };

            let online = count("roadstead_fleet_member_online{");
            let reachable = count("roadstead_fleet_cell_reachable{");
            ensure!(
                (online, reachable) == (MACHINES.len(), 6),
                "{manager}: {online} online, {reachable} reachable"
            );

            let probed =
                metrics.lines().filter(|line| line.starts_with("roadstead_fleet_probes_failing{")).count();
            let failing = count("roadstead_fleet_probes_failing{");
            ensure!((probed, failing) == (6, 0), "{manager}: {probed} cells are probed, {failing} fail");

            for name in ["roadstead_fleet_clusters_degraded ", "roadstead_fleet_clusters_unavailable "] {
                let line = metrics.lines().find(|line| line.starts_with(name)).context(name)?;
                ensure!(super::sample_value(line) == 0.0, "{manager}: {line}");
            }
        }

        for gateway in machines("gateway") {
            lab.run(&format!("curl --silent --fail http://{gateway}.internal:9442/readyz"))?;
        }
        Ok(())
    })
}
