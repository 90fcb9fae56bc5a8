//! A CSI driver whose disks are folders. As one in a container would, it knows the kubelet's folder as
//! `/var/lib/kubelet` only.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::mount::{MsFlags, mount};
use node_csi::proto::node_server::{Node, NodeServer};
use node_csi::proto::registration_server::{Registration, RegistrationServer};
use node_csi::proto::*;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

use crate::rig::unmount;

pub const NAME: &str = "disk.example.com";
pub const SOCKET: &str = "plugins_registry/example/disk.sock";

type Answer<T> = Result<Response<T>, Status>;

#[derive(Default)]
pub struct Driver {
    root: PathBuf,
    disks: PathBuf,
    /// It says that it has unpublished, and has not.
    pub lies: AtomicBool,
    calls: Mutex<Vec<String>>,
    mounted: Mutex<Vec<PathBuf>>,
}

impl Driver {
    pub fn serve(root: &Path, disks: &Path) -> Arc<Driver> {
        let driver = Arc::new(Driver { root: root.into(), disks: disks.into(), ..Driver::default() });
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

    /// How many calls began with these words.
    pub fn heard(&self, words: &str) -> usize {
        self.calls.lock().iter().filter(|call| call.starts_with(words)).count()
    }

    fn note(&self, call: String) -> Answer<Empty> {
        println!("driver: {call}");
        self.calls.lock().push(call);
        Ok(Response::new(Empty {}))
    }

    fn path(&self, told: &str) -> PathBuf {
        self.root.join(told.strip_prefix("/var/lib/kubelet/").unwrap())
    }

    fn bind(&self, source: &Path, target: &str) {
        let (target, mut mounted) = (self.path(target), self.mounted.lock());
        if !mounted.contains(&target) {
            fs::create_dir_all(source).and_then(|()| fs::create_dir_all(&target)).unwrap();
            mount(Some(source), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            mounted.push(target);
        }
    }

    fn unbind(&self, target: &str) {
        self.mounted.lock().retain(|one| *one != self.path(target) || !unmount(one));
    }
}

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let (endpoint, supported_versions) = (format!("/var/lib/kubelet/{SOCKET}"), vec!["1.0.0".into()]);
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
    ) -> Answer<RegistrationStatusResponse> {
        let RegistrationStatus { plugin_registered, error } = status.into_inner();
        self.note(format!("registered {plugin_registered} {error}"))?;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_info(&self, _: Request<Empty>) -> Answer<NodeGetInfoResponse> {
        let accessible_topology = Some(Topology { segments: BTreeMap::from([("rack".into(), "r7".into())]) });
        Ok(Response::new(NodeGetInfoResponse {
            node_id: "i-1".into(),
            max_volumes_per_node: 8,
            accessible_topology,
        }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Answer<NodeGetCapabilitiesResponse> {
        let all = [rpc::Type::StageUnstageVolume, rpc::Type::ExpandVolume, rpc::Type::GetVolumeStats];
        let capabilities =
            all.map(|one| NodeServiceCapability { rpc: Some(Rpc { r#type: one.into() }) }).to_vec();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        self.bind(&self.disks.join(&asked.volume_id), &asked.staging_target_path);
        self.note(format!(
            "stage {} at {} with {}",
            asked.volume_id, asked.publish_context["device"], asked.secrets["key"]
        ))
    }

    async fn node_unstage_volume(&self, request: Request<NodeUnstageVolumeRequest>) -> Answer<Empty> {
        self.unbind(&request.get_ref().staging_target_path);
        self.note(format!("unstage {}", request.get_ref().volume_id))
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        let fact = |name: &str| &asked.volume_context[&format!("csi.storage.k8s.io/{name}")];
        let tokens: serde_json::Value = serde_json::from_str(fact("serviceAccount.tokens")).unwrap();
        assert!(tokens["vault"]["token"].is_string());
        let inline = fact("ephemeral") == "true";
        let source = if inline {
            self.disks.join(&asked.volume_context["disk"])
        } else {
            self.path(&asked.staging_target_path)
        };
        self.bind(&source, &asked.target_path);
        self.note(format!("publish for {}", fact("pod.name")))
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> Answer<Empty> {
        if self.lies.load(Ordering::SeqCst) {
            return self.note("lie".into());
        }
        self.unbind(&request.get_ref().target_path);
        self.note(format!("unpublish {}", request.get_ref().volume_id))
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandVolumeRequest>) -> Answer<Empty> {
        self.note(format!("expand to {} GiB", request.get_ref().capacity_range.unwrap().required_bytes >> 30))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        let usage =
            vec![VolumeUsage { available: 70, total: 100, used: 30, unit: volume_usage::Unit::Bytes.into() }];
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }
}
