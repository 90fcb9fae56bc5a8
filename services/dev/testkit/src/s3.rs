//! Runs an S3 server (moto) for one test.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::NamedTempFile;

/// A running S3 server with one bucket, [`S3Server::BUCKET`], held in memory. Dropping it stops the server.
pub struct S3Server {
    child: Child,
    address: SocketAddr,
    log: NamedTempFile,
    /// Holds the error with which the server refuses uploads, or nothing.
    put_error: NamedTempFile,
}

impl S3Server {
    /// The name of the bucket, which is empty at the start.
    pub const BUCKET: &str = "backups";

    /// Starts a server on a free port of `ip`, and waits until it accepts requests.
    ///
    /// `prefix` is a command that executes the server in its own process, such as
    /// `["ip", "netns", "exec", "storage"]`. It may be empty. This process need not be able to reach `ip`.
    pub fn start(ip: IpAddr, prefix: &[&str]) -> Result<S3Server> {
        S3Server::start_with(ip, prefix, &[])
    }

    /// Starts a faulty server on the loopback address that ignores `header` in all requests, such as
    /// `If-Match`.
    pub fn start_ignoring(header: &str) -> Result<S3Server> {
        S3Server::start_with([127, 0, 0, 1].into(), &[], &[header])
    }

    fn start_with(ip: IpAddr, prefix: &[&str], ignored_headers: &[&str]) -> Result<S3Server> {
        let log = NamedTempFile::with_prefix("roadstead-s3-")?;
        let put_error = NamedTempFile::with_prefix("roadstead-s3-")?;
        let mut command = crate::command_with_death_signal("env", Signal::SIGKILL);
        command
            .args(prefix)
            .arg(crate::tool("moto", "python")?)
            .args(["-c", include_str!("s3_server.py"), &ip.to_string(), S3Server::BUCKET])
            .args(ignored_headers)
            .env("PUT_ERROR_FILE", put_error.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.reopen()?);
        let mut child = crate::spawn_child(command).context("failed to start moto")?;
        let stdout = child.stdout.take().context("moto has no standard output")?;
        let mut server = S3Server { child, address: SocketAddr::new(ip, 0), log, put_error };
        let mut port = String::new();
        BufReader::new(stdout).read_line(&mut port)?;
        let port = port.trim().parse().with_context(|| format!("moto exited:\n{}", server.read_log()))?;
        server.address.set_port(port);
        Ok(server)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of a prefix in the bucket.
    pub fn url(&self) -> String {
        format!("s3://{}/fleet", S3Server::BUCKET)
    }

    /// Returns the options of the `object_store` crate that are not secret.
    pub fn options(&self) -> BTreeMap<String, String> {
        let endpoint = format!("http://{}", self.address);
        string_map([("aws_endpoint", &endpoint), ("aws_allow_http", "true"), ("aws_region", "us-east-1")])
    }

    /// Returns the secret options of the `object_store` crate.
    pub fn credentials(&self) -> BTreeMap<String, String> {
        string_map([("aws_access_key_id", "test-key-id"), ("aws_secret_access_key", "test-secret-key")])
    }

    /// Returns the arguments with which `roadstead up` stores its backups here. Their file is written to `dir`.
    pub fn up_args(&self, dir: &Path) -> Result<Vec<String>> {
        let file = dir.join("s3.yaml");
        let options: BTreeMap<_, _> = self.options().into_iter().chain(self.credentials()).collect();
        std::fs::write(&file, serde_json::to_string(&options)?)?;
        Ok(vec![format!("--backup-url={}", self.url()), format!("--backup-options={}", file.display())])
    }

    /// Returns all requests so far, oldest first, as `METHOD PATH`. A listing has the method `LIST`, and its prefix.
    pub fn requests(&self) -> Vec<String> {
        self.read_log().lines().filter_map(|line| line.strip_prefix("request ")).map(str::to_owned).collect()
    }

    /// Refuses all uploads with an S3 error code and an HTTP status, such as `QuotaExceeded 403 Forbidden`, until it
    /// is called with `None`. Reading, listing and deleting still work.
    pub fn set_put_error(&self, error: Option<&str>) -> Result<()> {
        Ok(std::fs::write(self.put_error.path(), error.unwrap_or_default())?)
    }

    /// Makes requests hang until [`S3Server::resume`], as if the network dropped all packets.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Stops the server and discards its objects. Later connections are refused.
    pub fn stop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.child.id())?), signal)?)
    }

    fn read_log(&self) -> String {
        std::fs::read_to_string(self.log.path()).unwrap_or_default()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.stop();
    }
}

fn string_map<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
