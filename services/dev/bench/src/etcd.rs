//! One etcd with its defaults, started for a measurement and asked over gRPC as an API server asks it.

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

const START_PATIENCE: Duration = Duration::from_secs(30);

/// Ended, and its data removed, when dropped.
pub struct Etcd {
    child: Child,
    channel: Channel,
    _directory: TempDir,
}

/// As much of `etcdserverpb.PutRequest` as is sent.
#[derive(prost::Message)]
struct Put {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Etcd {
    /// Takes writes when this returns.
    pub async fn start(program: &Path) -> Result<Etcd> {
        let directory = tempfile::tempdir()?;
        let clients = format!("http://{}", dev_testkit::free_port()?);
        let mut command = dev_testkit::bound(program, Signal::SIGKILL);
        command.arg("--data-dir").arg(directory.path()).stdout(Stdio::null()).stderr(Stdio::null());
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        // A warning for each request that took 100 ms would be measured along.
        command.args([
            "--log-level",
            "error",
            "--listen-peer-urls",
            &format!("http://{}", dev_testkit::free_port()?),
        ]);
        let channel = Endpoint::from_shared(clients)?.connect_lazy();
        let etcd = Etcd { child: dev_testkit::start(command)?, channel, _directory: directory };
        let started = Instant::now();
        while let Err(error) = etcd.put("ready".to_owned(), Vec::new()).await {
            if started.elapsed() > START_PATIENCE {
                return Err(error).with_context(|| format!("{} does not respond", program.display()));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(etcd)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub async fn put(&self, key: String, value: Vec<u8>) -> Result<()> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let (path, codec) = (
            PathAndQuery::from_static("/etcdserverpb.KV/Put"),
            tonic_prost::ProstCodec::<Put, ()>::default(),
        );
        grpc.unary(tonic::Request::new(Put { key, value }), path, codec).await?;
        Ok(())
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
