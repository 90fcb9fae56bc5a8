//! The CRI client: a cloneable handle with one method per RPC and a single error type.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::cri::image_service_client::ImageServiceClient;
use crate::cri::runtime_service_client::RuntimeServiceClient;
use crate::cri::*;

/// Default timeout of a CRI call. Matches the default of upstream's kubelet.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of an image pull, which is long because it downloads a whole image.
const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Maximum size of a response. Lists grow with the number of containers; 110 pods need far less than this.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A failed CRI call: the name of the RPC, with the gRPC status code and message.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{call}: {message}")]
pub struct CriError {
    pub call: &'static str,
    pub code: Code,
    pub message: String,
}

impl CriError {
    pub(crate) fn from_status(call: &'static str, status: &tonic::Status) -> CriError {
        CriError { call, code: status.code(), message: status.message().to_owned() }
    }
    /// Returns true if the sandbox, container or image does not exist. A removal treats this as success.
    ///
    /// Only the code counts. A message may mention something else that is missing, such as a CNI plug-in.
    pub fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }
    /// Returns true if the runtime is unreachable, for example during a restart. The caller should retry
    /// soon.
    pub fn is_unavailable(&self) -> bool {
        matches!(self.code, Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded)
    }
}

/// Optional features of the runtime. A runtime that is too old to report them supports none of them, and
/// would silently ignore a request to use one.
#[derive(Debug, Clone, Default)]
pub struct RuntimeFeatures {
    /// Names of the runtime handlers, sorted.
    pub handlers: Vec<String>,
    /// Handlers that support user namespaces. The default handler has the empty name.
    pub user_namespaces: Vec<String>,
    /// True if the runtime supports `supplementalGroupsPolicy: Strict`.
    pub supplemental_groups_policy: bool,
    /// True if the machine can enforce AppArmor profiles.
    pub app_armor: bool,
    /// The snapshotter that unpacks images, such as `overlayfs`.
    pub snapshotter: String,
}

/// A client of a CRI runtime on a Unix socket.
///
/// Clones share one connection, which reconnects automatically. Every call has a timeout and fails with a
/// [`CriError`]. Stopping or removing something that no longer exists succeeds.
///
/// Upstream: `k8s.io/cri-client`.
#[derive(Debug, Clone)]
pub struct CriClient {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    pub(crate) channel: Channel,
    observer: CallObserver,
}

/// Receives the name of each finished CRI call, its duration, and whether it succeeded.
pub type CallObserver = fn(&'static str, Duration, bool);

fn request_with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// `call!(self.runtime, list_containers, message, timeout)`: one call with a deadline and a named error.
macro_rules! call {
    ($this:ident.$client:ident, $name:ident, $message:expr, $timeout:expr) => {{
        let timeout = $timeout;
        let mut client = $this.$client.clone();
        let started = Instant::now();
        let call = client.$name(request_with_timeout($message, timeout));
        // The deadline is sent to the server, but a hung runtime does not enforce it.
        let response = tokio::time::timeout(timeout + Duration::from_secs(5), call).await;
        ($this.observer)(stringify!($name), started.elapsed(), matches!(response, Ok(Ok(_))));
        match response {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(CriError::from_status(stringify!($name), &status)),
            Err(_) => Err(CriError {
                call: stringify!($name),
                code: Code::DeadlineExceeded,
                message: format!("no response within {} s", timeout.as_secs()),
            }),
        }
    }};
}

impl CriClient {
    /// Creates a client of the runtime at `socket`. It connects on the first call and reconnects after the
    /// runtime restarts.
    ///
    /// # Errors
    /// Fails only if `socket` cannot be used in a `unix://` URL.
    pub fn connect(socket: &Path) -> Result<CriClient, CriError> {
        let endpoint =
            Endpoint::try_from(format!("unix://{}", socket.display())).map_err(|cause| CriError {
                call: "connect",
                code: Code::InvalidArgument,
                message: format!("{} is not a valid socket path: {cause}", socket.display()),
            })?;
        let channel = endpoint.connect_timeout(Duration::from_secs(5)).connect_lazy();
        Ok(CriClient {
            runtime: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            images: ImageServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            channel,
            observer: |_, _, _| {},
        })
    }

    /// Returns a client that reports each call to `observer`.
    pub fn with_observer(self, observer: CallObserver) -> CriClient {
        CriClient { observer, ..self }
    }

    /// Name and version of the runtime.
    pub fn version(&self) -> BoxFuture<'_, Result<VersionResponse, CriError>> {
        Box::pin(async move {
            call!(self.runtime, version, VersionRequest { version: "v1".to_owned() }, Duration::from_secs(10))
        })
    }

    /// The runtime's own conditions: `RuntimeReady` and `NetworkReady`.
    pub fn status(&self) -> BoxFuture<'_, Result<Vec<RuntimeCondition>, CriError>> {
        Box::pin(async move {
            let response =
                call!(self.runtime, status, StatusRequest { verbose: false }, Duration::from_secs(10))?;
            Ok(response.status.map(|status| status.conditions).unwrap_or_default())
        })
    }

    /// Queries the runtime's optional features.
    pub fn features(&self) -> BoxFuture<'_, Result<RuntimeFeatures, CriError>> {
        Box::pin(async move {
            let status = call!(self.runtime, status, StatusRequest { verbose: false }, CALL_TIMEOUT)?;
            let supports_user_namespaces =
                |handler: &RuntimeHandler| handler.features.is_some_and(|features| features.user_namespaces);
            // containerd names the directory after the plug-in: `io.containerd.snapshotter.v1.overlayfs`.
            let image_fs =
                self.image_fs_info().await?.into_iter().find_map(|usage| usage.fs_id).unwrap_or_default();
            let mut handlers: Vec<String> =
                status.runtime_handlers.iter().map(|one| one.name.clone()).collect();
            handlers.sort();
            Ok(RuntimeFeatures {
                handlers,
                user_namespaces: status
                    .runtime_handlers
                    .into_iter()
                    .filter(supports_user_namespaces)
                    .map(|one| one.name)
                    .collect(),
                supplemental_groups_policy: status
                    .features
                    .is_some_and(|features| features.supplemental_groups_policy),
                app_armor: crate::containerd::has_apparmor_parser()
                    && std::fs::read("/sys/module/apparmor/parameters/enabled")
                        .is_ok_and(|text| text.starts_with(b"Y")),
                snapshotter: image_fs.mountpoint.rsplit('.').next().unwrap_or_default().to_owned(),
            })
        })
    }

    /// Creates a pod's namespaces and network, and returns the sandbox ID. An empty `handler` selects the
    /// default runtime handler.
    pub fn run_pod_sandbox<'a>(
        &'a self,
        config: PodSandboxConfig,
        handler: &'a str,
    ) -> BoxFuture<'a, Result<String, CriError>> {
        Box::pin(async move {
            let message = RunPodSandboxRequest { config: Some(config), runtime_handler: handler.to_owned() };
            Ok(call!(self.runtime, run_pod_sandbox, message, CALL_TIMEOUT * 2)?.pod_sandbox_id)
        })
    }

    /// Kills the sandbox's remaining processes and releases its network. Idempotent.
    pub fn stop_pod_sandbox<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
            ignore_not_found(call!(self.runtime, stop_pod_sandbox, message, CALL_TIMEOUT).map(drop))
        })
    }

    pub fn remove_pod_sandbox<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
            self.finish_removal(call!(self.runtime, remove_pod_sandbox, message, CALL_TIMEOUT).map(drop))
                .await
        })
    }

    pub fn pod_sandbox_status<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<PodSandboxStatus, CriError>> {
        Box::pin(async move {
            let message = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
            let response = call!(self.runtime, pod_sandbox_status, message, CALL_TIMEOUT)?;
            response.status.ok_or_else(|| empty_response_error("pod_sandbox_status"))
        })
    }

    /// All sandboxes whose labels contain `labels`.
    pub fn list_pod_sandboxes(
        &self,
        labels: HashMap<String, String>,
    ) -> BoxFuture<'_, Result<Vec<PodSandbox>, CriError>> {
        Box::pin(async move {
            let filter = PodSandboxFilter { id: String::new(), state: None, label_selector: labels };
            let message = ListPodSandboxRequest { filter: Some(filter) };
            Ok(call!(self.runtime, list_pod_sandbox, message, CALL_TIMEOUT)?.items)
        })
    }

    /// Creates a container in a sandbox without starting it, and returns its ID.
    pub fn create_container<'a>(
        &'a self,
        sandbox: &'a str,
        config: ContainerConfig,
        sandbox_config: PodSandboxConfig,
    ) -> BoxFuture<'a, Result<String, CriError>> {
        Box::pin(async move {
            let message = CreateContainerRequest {
                pod_sandbox_id: sandbox.to_owned(),
                config: Some(config),
                sandbox_config: Some(sandbox_config),
            };
            Ok(call!(self.runtime, create_container, message, CALL_TIMEOUT)?.container_id)
        })
    }

    pub fn start_container<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = StartContainerRequest { container_id: id.to_owned() };
            call!(self.runtime, start_container, message, CALL_TIMEOUT).map(drop)
        })
    }

    /// Sends the stop signal, then SIGKILL after `grace_s` seconds. Returns when the container has exited.
    pub fn stop_container<'a>(&'a self, id: &'a str, grace_s: i64) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = StopContainerRequest { container_id: id.to_owned(), timeout: grace_s };
            let timeout = CALL_TIMEOUT + Duration::from_secs(grace_s.max(0).unsigned_abs());
            ignore_not_found(call!(self.runtime, stop_container, message, timeout).map(drop))
        })
    }

    pub fn remove_container<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = RemoveContainerRequest { container_id: id.to_owned() };
            self.finish_removal(call!(self.runtime, remove_container, message, CALL_TIMEOUT).map(drop)).await
        })
    }

    /// Handles the result of a removal: kills an orphaned task that blocked it, and treats "not found" as
    /// success.
    async fn finish_removal(&self, response: Result<(), CriError>) -> Result<(), CriError> {
        if let Err(error) = &response {
            self.kill_orphaned_task(error).await;
        }
        ignore_not_found(response)
    }

    /// All containers whose labels contain `labels`.
    pub fn list_containers(
        &self,
        labels: HashMap<String, String>,
    ) -> BoxFuture<'_, Result<Vec<Container>, CriError>> {
        Box::pin(async move {
            let filter = ContainerFilter { label_selector: labels, ..ContainerFilter::default() };
            let message = ListContainersRequest { filter: Some(filter) };
            Ok(call!(self.runtime, list_containers, message, CALL_TIMEOUT)?.containers)
        })
    }

    pub fn container_status<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<ContainerStatus, CriError>> {
        Box::pin(async move {
            let message = ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
            let response = call!(self.runtime, container_status, message, CALL_TIMEOUT)?;
            response.status.ok_or_else(|| empty_response_error("container_status"))
        })
    }

    pub fn update_container_resources<'a>(
        &'a self,
        id: &'a str,
        linux: LinuxContainerResources,
    ) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = UpdateContainerResourcesRequest { container_id: id.to_owned(), linux: Some(linux) };
            call!(self.runtime, update_container_resources, message, CALL_TIMEOUT).map(drop)
        })
    }

    /// Writes a running container's memory and changed files to a tar archive at `location`. This needs
    /// containerd 2 and CRIU. Without `timeout`, the default of all calls applies.
    pub fn checkpoint_container<'a>(
        &'a self,
        id: &'a str,
        location: &'a str,
        timeout: Option<Duration>,
    ) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let timeout = timeout.unwrap_or(CALL_TIMEOUT);
            let message = CheckpointContainerRequest {
                container_id: id.to_owned(),
                location: location.to_owned(),
                timeout: timeout.as_secs().cast_signed(),
            };
            call!(self.runtime, checkpoint_container, message, timeout).map(drop)
        })
    }

    /// Makes the runtime open a new log file at the original path, after the log was rotated.
    pub fn reopen_container_log<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = ReopenContainerLogRequest { container_id: id.to_owned() };
            call!(self.runtime, reopen_container_log, message, CALL_TIMEOUT).map(drop)
        })
    }

    /// Runs `cmd` in a container and returns its output and exit code. The runtime kills it after `timeout`.
    pub fn exec_sync<'a>(
        &'a self,
        id: &'a str,
        cmd: Vec<String>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ExecSyncResponse, CriError>> {
        Box::pin(async move {
            let seconds = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX).max(1);
            let message = ExecSyncRequest { container_id: id.to_owned(), cmd, timeout: seconds };
            call!(self.runtime, exec_sync, message, timeout + Duration::from_secs(10))
        })
    }

    /// A one-time URL of the runtime's streaming server for an exec.
    pub fn exec(&self, request: ExecRequest) -> BoxFuture<'_, Result<String, CriError>> {
        Box::pin(async move { Ok(call!(self.runtime, exec, request, CALL_TIMEOUT)?.url) })
    }

    /// A one-time URL of the runtime's streaming server for an attach.
    pub fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<String, CriError>> {
        Box::pin(async move { Ok(call!(self.runtime, attach, request, CALL_TIMEOUT)?.url) })
    }

    /// A one-time URL of the runtime's streaming server for a port-forward.
    pub fn port_forward(&self, request: PortForwardRequest) -> BoxFuture<'_, Result<String, CriError>> {
        Box::pin(async move { Ok(call!(self.runtime, port_forward, request, CALL_TIMEOUT)?.url) })
    }

    pub fn list_images(&self) -> BoxFuture<'_, Result<Vec<Image>, CriError>> {
        Box::pin(async move {
            Ok(call!(self.images, list_images, ListImagesRequest { filter: None }, CALL_TIMEOUT)?.images)
        })
    }

    /// Returns the image with this name or ID, or `None` if it is not on the node.
    pub fn image_status<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Result<Option<Image>, CriError>> {
        Box::pin(async move {
            let message = ImageStatusRequest { image: Some(image_spec(image)), verbose: false };
            Ok(call!(self.images, image_status, message, CALL_TIMEOUT)?.image)
        })
    }

    /// The name of the snapshot that holds all layers of an image.
    pub(crate) async fn chain_id(&self, image: &str) -> Result<String, CriError> {
        let message = ImageStatusRequest { image: Some(image_spec(image)), verbose: true };
        let response = call!(self.images, image_status, message, CALL_TIMEOUT)?;
        let info = response.info.get("info").and_then(|text| text.parse::<serde_json::Value>().ok());
        info.and_then(|info| info["chainID"].as_str().map(str::to_owned))
            .ok_or_else(|| empty_response_error("image_status"))
    }

    /// Pulls an image from its registry, and returns the reference to start containers from.
    pub fn pull_image<'a>(
        &'a self,
        image: &'a str,
        auth: Option<AuthConfig>,
    ) -> BoxFuture<'a, Result<String, CriError>> {
        Box::pin(async move {
            let message = PullImageRequest { image: Some(image_spec(image)), auth, sandbox_config: None };
            Ok(call!(self.images, pull_image, message, PULL_TIMEOUT)?.image_ref)
        })
    }

    pub fn remove_image<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Result<(), CriError>> {
        Box::pin(async move {
            let message = RemoveImageRequest { image: Some(image_spec(image)) };
            ignore_not_found(call!(self.images, remove_image, message, CALL_TIMEOUT).map(drop))
        })
    }

    pub fn image_fs_info(&self) -> BoxFuture<'_, Result<Vec<FilesystemUsage>, CriError>> {
        Box::pin(async move {
            Ok(call!(self.images, image_fs_info, ImageFsInfoRequest {}, CALL_TIMEOUT)?.image_filesystems)
        })
    }
}

fn image_spec(image: &str) -> ImageSpec {
    ImageSpec { image: image.to_owned(), ..ImageSpec::default() }
}

fn empty_response_error(call: &'static str) -> CriError {
    CriError { call, code: Code::Internal, message: "the response is empty".to_owned() }
}

fn ignore_not_found(response: Result<(), CriError>) -> Result<(), CriError> {
    match response {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_ignores_only_the_code_not_found() {
        for (code, message, is_ignored) in [
            (Code::NotFound, "no such sandbox", true),
            (Code::Unknown, "failed to destroy network: executable file not found in $PATH", false),
        ] {
            let error = CriError { call: "stop_pod_sandbox", code, message: message.to_owned() };
            assert_eq!(ignore_not_found(Err(error)).is_ok(), is_ignored, "{message}");
        }
    }
}
