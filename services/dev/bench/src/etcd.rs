//! Starts one etcd with default settings for a benchmark, and calls it over gRPC as an API server does.

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::Result;
use base_poll::Wait;
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running etcd. Dropping it kills the process and removes its data.
pub struct EtcdProcess {
    child: Child,
    channel: Channel,
    _directory: TempDir,
}

/// The fields of `etcdserverpb.PutRequest` that the benchmark sends.
#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl EtcdProcess {
    /// Starts etcd and waits until it accepts writes.
    pub async fn start(program: &Path) -> Result<EtcdProcess> {
        let directory = tempfile::tempdir()?;
        let client_url = format!("http://{}", dev_testkit::free_port()?);
        let mut command = dev_testkit::command_with_death_signal(program, Signal::SIGKILL);
        command.arg("--data-dir").arg(directory.path()).stdout(Stdio::null()).stderr(Stdio::null());
        command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
        // Otherwise etcd logs a warning for each request over 100 ms, which would affect the measurement.
        command.args([
            "--log-level",
            "error",
            "--listen-peer-urls",
            &format!("http://{}", dev_testkit::free_port()?),
        ]);
        let channel = Endpoint::from_shared(client_url)?.connect_lazy();
        let etcd = EtcdProcess { child: dev_testkit::spawn_child(command)?, channel, _directory: directory };
        let put = async || etcd.put("ready".to_owned(), Vec::new()).await;
        Wait::up_to(START_TIMEOUT)
            .every_ms(50)
            .until_ok(&format!("{} responds", program.display()), put)
            .await?;
        Ok(etcd)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub async fn put(&self, key: String, value: Vec<u8>) -> Result<()> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let codec = tonic_prost::ProstCodec::<PutRequest, ()>::default();
        grpc.unary(tonic::Request::new(PutRequest { key, value }), path, codec).await?;
        Ok(())
    }
}

impl Drop for EtcdProcess {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
