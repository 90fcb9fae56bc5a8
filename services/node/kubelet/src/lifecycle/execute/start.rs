//! Starts one container: images, the pod's network rules, environment, files, and then the runtime.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_runtime::cri::{ContainerConfig, Image};
use node_volumes::downward::Addresses;
use node_volumes::{MountRequest, Mounted, Sources};

use super::{RETRY_S, field, hooks, pull, trouble};
use crate::events::Kind;
use crate::images::{Wanted, volume};
use crate::lifecycle::observed::{Observed, Sandbox};
use crate::lifecycle::restart;
use crate::lifecycle::worker::Worker;
use crate::pod::PodExt;
use crate::shared::Shared;
use crate::translate::container::{self, chain};
use crate::translate::env::{self, Lookup};
use crate::translate::{env_file, sandbox};
use crate::{collectors, hardware};

/// For a ConfigMap or a Secret; after that the API server counts as away.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// Starts the container `name`, whose predecessor ended at `after`; or leaves in the worker's memory why not.
pub async fn start(
    worker: &mut Worker,
    pod: &Arc<Pod>,
    seen: &Observed,
    name: &str,
    attempt: u32,
    after: Option<Timestamp>,
) {
    let container = pod.roles().into_iter().find(|(_, one)| one.name == name);
    let (Some((_, container)), Some(sandbox)) = (container, seen.sandboxes.first()) else { return };
    let shared = worker.shared.clone();
    let mut volumes = volume::of(&shared, pod);
    volumes.retain(|volume| !volume.is_mounted());
    let mut wanted = vec![Wanted::new(container.image.as_deref(), container.image_pull_policy.as_deref())];
    wanted.extend(volumes.iter().map(|volume| volume.image.clone()));
    let Some(images) = pull::ensure(worker, pod, name, &wanted).await else { return };

    let tell = |kind, reason, message: &str| shared.events.pod(pod, field(pod, name), kind, reason, message);
    let started = async {
        let unfit = |message: String| ("CreateContainerConfigError", message);
        for (volume, image) in volumes.iter().zip(&images[1..]) {
            let mounted = volume.mount(&shared, &image.id).await;
            mounted.map_err(|cause| unfit(format!("image volume \"{}\": {cause}", volume.name)))?;
        }
        announce(&shared, pod, seen, sandbox).await.map_err(unfit)?;
        let mut config =
            configure(worker, pod, seen, &container, attempt, &images[0]).await.map_err(unfit)?;
        let pool = hardware::equip(&shared, pod, &container, &mut config).await;
        let pool = pool.map_err(|error| unfit(format!("{error:#}")))?;
        let around = super::sandbox::config(&shared, pod, sandbox.attempt).map_err(unfit)?;
        let id = shared.cri.create_container(&sandbox.id, config, around).await;
        let id = id.map_err(|error| ("CreateContainerError", error.message))?;
        tell(Kind::Normal, "Created", "Container created");
        worker.memory.lock().created(&id, &container, after);
        shared.cri.start_container(&id).await.map_err(|error| ("RunContainerError", error.message))?;
        tell(Kind::Normal, "Started", "Container started");
        collectors::link(&shared.config.root_dir, pod, name, attempt, &id);
        hardware::started(&shared, pool).await;
        Ok::<_, (&str, String)>(id)
    };
    match started.await {
        Ok(id) => hooks::post_start(worker, pod, seen, &container, id),
        Err((reason, message)) => {
            tell(Kind::Warning, "Failed", &format!("Error: {message}"));
            let trouble = trouble(reason, message, shared.config.clock.now(), RETRY_S);
            worker.memory.lock().failed_starts.insert(name.to_owned(), trouble);
        }
    }
}

/// Where a container may leave its termination message.
pub fn message_file(shared: &Shared, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
    shared
        .volumes
        .pod_folder(pod.uid())
        .join(container::MESSAGES_FOLDER)
        .join(container)
        .join(attempt.to_string())
}

/// Lets the node's network know the pod before anything in its sandbox can send or listen.
async fn announce(shared: &Shared, pod: &Pod, seen: &Observed, sandbox: &Sandbox) -> Result<(), String> {
    let is_first = seen.containers.iter().all(|one| one.sandbox != sandbox.id);
    match &shared.config.on_addresses {
        Some(tell) if is_first && !pod.is_host_network() => {
            let addresses = sandbox.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
            tell(pod, addresses).await
        }
        _ => Ok(()),
    }
}

async fn configure(
    worker: &Worker,
    pod: &Pod,
    seen: &Observed,
    container: &Container,
    attempt: u32,
    image: &Image,
) -> Result<ContainerConfig, String> {
    let shared = &worker.shared;
    let mut mounted = shared.volumes.mounted(pod.uid()).ok_or("the pod's volumes are not mounted")?;
    for volume in volume::of(shared, pod) {
        mounted.insert(&volume.name, volume.path);
    }
    let ips = shared.pod_ips(pod, seen);
    let environment = environment(worker, pod, container, &mounted, &ips).await?;
    let hosts_file = shared.volumes.pod_folder(pod.uid()).join(container::HOSTS_FILE);
    let message_file = message_file(shared, pod, &container.name, attempt);
    let files =
        make_message_file(&message_file).and_then(|()| write_hosts(shared, pod, &ips, &hosts_file)).and_then(
            |()| fs::create_dir_all(sandbox::log_folder(&shared.around.logs, pod).join(&container.name)),
        );
    files.map_err(|cause| format!("failed to create the container's files: {cause}"))?;

    let mut debuggers = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let target =
        debuggers.find(|one| one.name == container.name).and_then(|one| one.target_container_name.as_deref());
    let target = target.map(|name| {
        seen.latest(name)
            .filter(|one| one.is_running())
            .ok_or_else(|| format!("unable to find target container {name}"))
    });
    let users = super::sandbox::users(shared, pod)?;
    let start = container::Start {
        pod,
        container,
        attempt,
        run: restart::current_run(pod, seen),
        image,
        environment: &environment,
        mounted: &mounted,
        hosts_file: &hosts_file,
        message_file,
        seccomp_folder: shared.config.root_dir.join("seccomp"),
        target_id: target.transpose()?.map(|one| one.id.clone()),
        users: users.clone(),
        host: shared.host(pod),
    };
    let mut config = container::config(&start)?;
    collectors::add_mounts(&shared.config.root_dir, &start, &mut config.mounts)
        .map_err(|cause| format!("failed to create the log directories in /var/log: {cause}"))?;
    // Files keep the owners that the pod knows them by.
    let users = users.unwrap_or_default();
    for mount in &mut config.mounts {
        (mount.uid_mappings, mount.gid_mappings) = (users.uids.clone(), users.gids.clone());
    }
    Ok(config)
}

fn make_message_file(file: &Path) -> io::Result<()> {
    fs::create_dir_all(file.with_file_name(""))?;
    // Whatever user the container runs as may leave a message.
    fs::File::create(file)?.set_permissions(fs::Permissions::from_mode(0o666))
}

/// In place, and only if need be: containers that run already have this very file mounted.
fn write_hosts(shared: &Shared, pod: &Pod, ips: &[String], file: &Path) -> io::Result<()> {
    let of_node = if pod.is_host_network() {
        fs::read_to_string("/etc/hosts").unwrap_or_default()
    } else {
        String::new()
    };
    let hosts = sandbox::hosts(pod, ips, &of_node, &shared.around.cluster_domain);
    // The length first: the pod can write to it, as much as it likes.
    if file.metadata().is_ok_and(|found| found.len() == hosts.len() as u64)
        && fs::read(file)? == hosts.as_bytes()
    {
        return Ok(());
    }
    fs::write(file, hosts)?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o644))
}

async fn environment(
    worker: &Worker,
    pod: &Pod,
    container: &Container,
    mounted: &Mounted,
    ips: &[String],
) -> Result<BTreeMap<String, String>, String> {
    let shared = &worker.shared;
    let mut lookup = Lookup {
        services: env::services(pod, &shared.cluster.services().await),
        addresses: Addresses { host_ips: shared.host_ips(), pod_ips: ips.to_vec() },
        allocatable: shared.cluster.allocatable(),
        ..Lookup::default()
    };
    // A container without a limit of its own has the pod's, before the node's.
    lookup
        .allocatable
        .extend(pod.spec().and_then(|spec| spec.resources.as_ref()?.limits.clone()).unwrap_or_default());
    let (maps, secrets) = env::references(container);
    for name in maps {
        let answer =
            tokio::time::timeout(READ_WITHIN, shared.cluster.config_map_now(pod.namespace(), &name)).await;
        let found = or_last_known(answer, &name, &mut worker.memory.lock().config_maps)?;
        lookup.config_maps.insert(name, found);
    }
    for name in secrets {
        let answer =
            tokio::time::timeout(READ_WITHIN, shared.cluster.secret_now(pod.namespace(), &name)).await;
        let found = or_last_known(answer, &name, &mut worker.memory.lock().secrets)?;
        lookup.secrets.insert(name, found);
    }
    for file in
        container.env.iter().flatten().filter_map(|one| one.value_from.as_ref()?.file_key_ref.as_ref())
    {
        let volume = mounted
            .path(MountRequest { volume: &file.volume_name, ..MountRequest::default() })
            .map_err(|error| chain(&error))?;
        let text = match env_file::read(&volume, &file.path) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => String::new(),
            text => text.map_err(|cause| format!("couldn't read env file \"{}\": {cause}", file.path))?,
        };
        lookup.files.insert((file.volume_name.clone(), file.path.clone()), text);
    }
    env::environment(pod, container, &lookup)
}

/// While the cluster does not answer, a container restarts with what its pod was last given.
fn or_last_known<K: Clone>(
    answer: Result<Result<Option<Arc<K>>, String>, tokio::time::error::Elapsed>,
    name: &str,
    known: &mut BTreeMap<String, Option<Arc<K>>>,
) -> Result<Option<K>, String> {
    let answer = answer.unwrap_or_else(|_| Err(format!("timed out reading \"{name}\" from the API server")));
    let found = answer.or_else(|why| known.get(name).cloned().ok_or(why))?;
    known.insert(name.to_owned(), found.clone());
    Ok(found.as_deref().cloned())
}
