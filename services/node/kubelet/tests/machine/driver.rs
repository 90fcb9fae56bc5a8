//! A CSI driver whose disks are directories. Like Trident, it mounts them on the machine itself, at the paths that it
//! receives.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use nix::mount::{MsFlags, mount};
use node_csi::proto::node_server::{Node, NodeServer};
use node_csi::proto::registration_server::{Registration, RegistrationServer};
use node_csi::proto::*;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

use crate::machine::rig::unmount;

pub const NAME: &str = "disk.example.com";
pub const SOCKET: &str = "plugins_registry/example/disk.sock";

type RpcResult<T> = Result<Response<T>, Status>;

#[derive(Default)]
pub struct FakeCsiDriver {
    disks: PathBuf,
    /// If set, unpublish reports success without unmounting.
    pub skip_unpublish: AtomicBool,
    /// If set, stage fails with a final error.
    pub fail_stage: AtomicBool,
    pub fail_unstage: AtomicBool,
    /// The number of the node's 8 attachment slots that other devices have taken.
    pub lost_slots: AtomicI64,
    calls: Mutex<Vec<String>>,
    mounted: Mutex<Vec<PathBuf>>,
}

impl FakeCsiDriver {
    pub fn serve(root: &Path, disks: &Path) -> Arc<FakeCsiDriver> {
        let driver = Arc::new(FakeCsiDriver { disks: disks.into(), ..FakeCsiDriver::default() });
        fs::create_dir_all(root.join(SOCKET).parent().unwrap()).unwrap();
        let listener = UnixListener::bind(root.join(SOCKET)).unwrap();
        let incoming = futures::stream::poll_fn(move |cx| {
            listener.poll_accept(cx).map_ok(|(stream, _)| stream).map(Some)
        });
        let server = tonic::transport::Server::builder()
            .add_service(NodeServer::from_arc(driver.clone()))
            .add_service(RegistrationServer::from_arc(driver.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
        driver
    }

    /// Returns the number of recorded calls that start with `prefix`.
    pub fn call_count(&self, prefix: &str) -> usize {
        self.calls.lock().iter().filter(|call| call.starts_with(prefix)).count()
    }

    fn record_call(&self, call: String) -> RpcResult<Empty> {
        println!("driver: {call}");
        self.calls.lock().push(call);
        Ok(Response::new(Empty {}))
    }

    fn path(&self, driver_path: &str) -> PathBuf {
        assert!(driver_path.starts_with("/var/lib/kubelet/"), "{driver_path}");
        driver_path.into()
    }

    fn bind(&self, source: &Path, target: &str) {
        let target = self.path(target);
        let mut mounted = self.mounted.lock();
        if !mounted.contains(&target) {
            fs::create_dir_all(source).and_then(|()| fs::create_dir_all(&target)).unwrap();
            mount(Some(source), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            mounted.push(target);
        }
    }

    fn unbind(&self, target: &str) {
        self.mounted.lock().retain(|mount_point| *mount_point != self.path(target) || !unmount(mount_point));
    }
}

#[tonic::async_trait]
impl Registration for FakeCsiDriver {
    async fn get_info(&self, _: Request<InfoRequest>) -> RpcResult<PluginInfo> {
        let endpoint = format!("/var/lib/kubelet/{SOCKET}");
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".into(),
            name: NAME.into(),
            endpoint,
            supported_versions,
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> RpcResult<RegistrationStatusResponse> {
        let RegistrationStatus { plugin_registered, error } = status.into_inner();
        self.record_call(format!("registered {plugin_registered} {error}"))?;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for FakeCsiDriver {
    async fn node_get_info(&self, _: Request<Empty>) -> RpcResult<NodeGetInfoResponse> {
        let accessible_topology = Some(Topology { segments: BTreeMap::from([("rack".into(), "r7".into())]) });
        Ok(Response::new(NodeGetInfoResponse {
            node_id: "i-1".into(),
            max_volumes_per_node: 8 - self.lost_slots.load(Ordering::SeqCst),
            accessible_topology,
        }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> RpcResult<NodeGetCapabilitiesResponse> {
        let rpc_types = [rpc::Type::StageUnstageVolume, rpc::Type::ExpandVolume, rpc::Type::GetVolumeStats];
        let capabilities = rpc_types
            .map(|rpc_type| NodeServiceCapability { rpc: Some(Rpc { r#type: rpc_type.into() }) })
            .to_vec();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> RpcResult<Empty> {
        if self.fail_stage.load(Ordering::SeqCst) {
            return Err(Status::invalid_argument("the disk is unreadable"));
        }
        let received = request.into_inner();
        self.bind(&self.disks.join(&received.volume_id), &received.staging_target_path);
        self.record_call(format!(
            "stage {} at {} with {}",
            received.volume_id, received.publish_context["device"], received.secrets["key"]
        ))
    }

    async fn node_unstage_volume(&self, request: Request<NodeUnstageVolumeRequest>) -> RpcResult<Empty> {
        if self.fail_unstage.load(Ordering::SeqCst) {
            return Err(Status::internal("the disk is busy"));
        }
        self.unbind(&request.get_ref().staging_target_path);
        self.record_call(format!("unstage {}", request.get_ref().volume_id))
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> RpcResult<Empty> {
        let received = request.into_inner();
        let context_value = |name: &str| &received.volume_context[&format!("csi.storage.k8s.io/{name}")];
        let tokens: serde_json::Value = serde_json::from_str(context_value("serviceAccount.tokens")).unwrap();
        assert!(tokens["vault"]["token"].is_string());
        let inline = context_value("ephemeral") == "true";
        let source = if inline {
            self.disks.join(&received.volume_context["disk"])
        } else {
            self.path(&received.staging_target_path)
        };
        self.bind(&source, &received.target_path);
        self.record_call(format!("publish for {}", context_value("pod.name")))
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> RpcResult<Empty> {
        if self.skip_unpublish.load(Ordering::SeqCst) {
            return self.record_call("lie".into());
        }
        self.unbind(&request.get_ref().target_path);
        self.record_call(format!("unpublish {}", request.get_ref().volume_id))
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandVolumeRequest>) -> RpcResult<Empty> {
        self.record_call(format!(
            "expand to {} GiB",
            request.get_ref().capacity_range.unwrap().required_bytes >> 30
        ))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> RpcResult<NodeGetVolumeStatsResponse> {
        let usage =
            vec![VolumeUsage { available: 70, total: 100, used: 30, unit: volume_usage::Unit::Bytes.into() }];
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }
}
