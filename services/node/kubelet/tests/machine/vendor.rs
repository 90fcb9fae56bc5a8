//! A vendor's device plug-in and DRA driver. Every device is `/dev/zero` under another name.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use node_csi::proto::registration_server::{Registration, RegistrationServer};
use node_csi::proto::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use node_devices::proto::dra;
use node_devices::proto::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use node_devices::proto::plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use node_devices::proto::plugin::*;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tonic::{Request, Response};

pub const RESOURCE: &str = "example.com/gpu";
pub const DRIVER: &str = "gpu.example.com";

type RpcResult<T> = tonic::Result<Response<T>>;

#[derive(Default)]
pub struct FakeDeviceVendor {
    /// The healthy devices among `a`, `b` and `c`. If there are none, the plug-in disconnects.
    pub healthy: watch::Sender<&'static str>,
    calls: Mutex<Vec<String>>,
}

impl FakeDeviceVendor {
    pub fn serve(self: &Arc<FakeDeviceVendor>, socket: &Path) {
        let listener = UnixListener::bind(socket).unwrap();
        let incoming =
            stream::poll_fn(move |cx| listener.poll_accept(cx).map_ok(|(stream, _)| stream).map(Some));
        let server = tonic::transport::Server::builder()
            .add_service(DevicePluginServer::from_arc(self.clone()))
            .add_service(DraPluginServer::from_arc(self.clone()))
            .add_service(RegistrationServer::from_arc(self.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
    }

    /// Registers with handwritten HTTP/2 frames, because no Rust client sends a path as the authority, as
    /// Go's does.
    pub async fn register(self: &Arc<FakeDeviceVendor>, root: &Path) {
        self.serve(&root.join("device-plugins/gpu.sock"));
        let request = RegisterRequest {
            version: "v1beta1".into(),
            endpoint: "gpu.sock".into(),
            resource_name: RESOURCE.into(),
        };
        let message = [vec![0, 0, 0, 0, request.encoded_len() as u8], request.encode_to_vec()].concat();
        let headers = b"\x83\x86\x04\x1e/v1beta1.Registration/Register\x01\x0d/kubelet.sock";
        let mut socket = UnixStream::connect(root.join("device-plugins/kubelet.sock")).await.unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        // SETTINGS, HEADERS and DATA. Only a successful response has a DATA frame.
        for (kind, flags, stream, payload) in [(4, 0, 0, &[][..]), (1, 4, 1, headers), (0, 1, 1, &message)] {
            socket
                .write_all(&[&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat())
                .await
                .unwrap();
        }
        let mut head = [1; 9];
        while head[3] != 0 {
            socket.read_exact(&mut head).await.unwrap();
            socket.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
        }
    }

    /// Returns and clears the recorded calls.
    pub fn take_calls(&self) -> String {
        std::mem::take(&mut *self.calls.lock()).join(", ")
    }
}

#[tonic::async_trait]
impl DevicePlugin for FakeDeviceVendor {
    type ListAndWatchStream = BoxStream<'static, tonic::Result<DeviceList>>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> RpcResult<Options> {
        Ok(Options { pre_start_required: true, has_preferences: true }.into())
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> RpcResult<Self::ListAndWatchStream> {
        let mut changes = self.healthy.subscribe();
        changes.mark_changed();
        let lists = stream::unfold(changes, |mut changes| async {
            changes.changed().await.ok()?;
            let healthy = *changes.borrow();
            let health = |id| if healthy.contains(id) { "Healthy" } else { "Unhealthy" };
            let devices =
                ['a', 'b', 'c'].map(|id| Device { id: id.into(), health: health(id).into(), topology: None });
            (!healthy.is_empty()).then_some((Ok(DeviceList { devices: devices.into() }), changes))
        });
        Ok(Response::new(lists.boxed()))
    }

    async fn get_preferred_allocation(&self, request: Request<Choices>) -> RpcResult<IdsByContainer> {
        let last = request.into_inner().containers[0].available.pop();
        Ok(IdsByContainer { containers: vec![DeviceIds { ids: Vec::from_iter(last) }] }.into())
    }

    async fn allocate(&self, request: Request<IdsByContainer>) -> RpcResult<Allocations> {
        let ids = request.into_inner().containers[0].ids.concat();
        self.calls.lock().push(format!("allocate {ids}"));
        let file = DeviceFile {
            container_path: format!("/dev/gpu-{ids}"),
            host_path: "/dev/zero".into(),
            permissions: "r".into(),
        };
        let mount = Mount {
            container_path: "/vendor".into(),
            host_path: "/var/lib/kubelet/device-plugins".into(),
            read_only: true,
        };
        let allocation = Allocation {
            envs: [("GPU".into(), ids)].into(),
            devices: vec![file],
            mounts: vec![mount],
            ..Default::default()
        };
        Ok(Allocations { containers: vec![allocation] }.into())
    }

    async fn pre_start_container(&self, request: Request<DeviceIds>) -> RpcResult<Empty> {
        self.calls.lock().push(format!("start {}", request.into_inner().ids.concat()));
        Ok(Empty {}.into())
    }
}

#[tonic::async_trait]
impl DraPlugin for FakeDeviceVendor {
    async fn node_prepare_resources(&self, request: Request<dra::Claims>) -> RpcResult<dra::PreparedClaims> {
        let claim = request.into_inner().claims.remove(0);
        let requests = ["left", "right"];
        let devices = requests.map(|name| json!({ "name": name, "containerEdits": { "deviceNodes": [{ "path": format!("/dev/gpu-{name}"), "hostPath": "/dev/zero" }] } }));
        // The test has its own `/run`.
        fs::create_dir_all("/run/cdi").unwrap();
        fs::write(
            "/run/cdi/gpu.json",
            json!({ "cdiVersion": "0.5.0", "kind": RESOURCE, "devices": devices }).to_string(),
        )
        .unwrap();
        let devices = requests.map(|name| dra::Device {
            request_names: vec![name.into()],
            pool_name: "n1".into(),
            device_name: name.into(),
            cdi_device_ids: vec![format!("{RESOURCE}={name}")],
            share_id: None,
        });
        let prepared = dra::Prepared { devices: devices.into(), error: String::new() };
        Ok(dra::PreparedClaims { by_uid: [(claim.uid, prepared)].into() }.into())
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<dra::Claims>,
    ) -> RpcResult<dra::UnpreparedClaims> {
        let claim = request.into_inner().claims.remove(0);
        self.calls.lock().push(format!("unprepare {}", claim.name));
        Ok(dra::UnpreparedClaims { by_uid: [(claim.uid, Default::default())].into() }.into())
    }
}

#[tonic::async_trait]
impl Registration for FakeDeviceVendor {
    async fn get_info(&self, _: Request<InfoRequest>) -> RpcResult<PluginInfo> {
        Ok(PluginInfo {
            r#type: "DRAPlugin".into(),
            name: DRIVER.into(),
            endpoint: String::new(),
            supported_versions: vec!["v1.DRAPlugin".into()],
        }
        .into())
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> RpcResult<RegistrationStatusResponse> {
        Ok(RegistrationStatusResponse {}.into())
    }
}
