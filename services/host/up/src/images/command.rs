//! The client's side of `roadstead image load`. It reads the file with the caller's own permissions.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base_ids::ClusterId;
use clap::Subcommand;
use client_cli::args::{Changes, ClientArgs, ClusterArgs, OutputArgs, examples};
use client_cli::layout::DataDirLayout;
use client_cli::output::{print_result, print_stderr};
use futures::future::LocalBoxFuture;

use super::{LoadResponse, LoadedImages, open_socket};

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Give the images in an archive to a cluster's local machines, present and future
    ///
    /// Run it on the machine of `roadstead up`. An image replaces an earlier one with the same name and tag.
    #[command(after_help = examples(&["roadstead image load web.tar --cluster shop"]))]
    Load {
        /// Output of `docker save` or `podman save`, or a tar file of an OCI image layout. May be compressed with gzip
        file: PathBuf,
        #[command(flatten)]
        cluster_args: ClusterArgs<Changes>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

/// Runs `roadstead image`, and prints its result.
///
/// # Errors
/// Fails if the file is not a usable image archive, the cluster is not local, or a machine cannot import the file.
pub fn run_image_command(args: ClientArgs<ImageCommand>) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let ImageCommand::Load { file: path, cluster_args, output_args } = args.verb;
        let file = File::open(&path).with_context(|| format!("failed to open {}", path.display()))?;
        ensure!(!file.metadata()?.is_dir(), "{} is a directory, not a tar file", path.display());

        let (client, cluster) = client_cli::select_cluster(&args.connection, &cluster_args).await?;
        let name = &cluster.name;
        let pools = client.node_pools(&cluster.organization, cluster.id).await?;
        ensure!(
            is_local(&cluster.provider) || pools.iter().any(|pool| is_local(&pool.provider)),
            "cluster {name} uses the provider {}, and has no local machines; push the image to a registry",
            cluster.provider
        );

        let data = args.connection.data.as_deref().unwrap_or(Path::new(".roadstead"));
        let loaded = match send(&DataDirLayout::new(data), cluster.id, file)? {
            LoadResponse::Loaded(loaded) => loaded,
            LoadResponse::Failed(reason) => bail!("failed to load {}: {reason}", path.display()),
            LoadResponse::UnknownCluster => bail!(
                "cluster {name} does not belong to a `roadstead up` that runs in {}; push the image to a registry, \
                 or pass the fleet's directory with --data if it runs on this machine",
                data.display()
            ),
        };

        print_result(output_args.output, &loaded, &describe(&loaded, name.as_str()))?;
        for pool in pools.iter().filter(|pool| !is_local(&pool.provider)) {
            print_stderr(&format!("warning: Node pool {} is not local, so it needs a registry.", pool.name));
        }
        if loaded.images.iter().any(|image| image.ends_with(":latest")) {
            print_stderr(
                "warning: By default, Kubernetes always pulls the tag `latest` from a registry. Use another tag, or \
                 set `imagePullPolicy: IfNotPresent`.",
            );
        }
        Ok(())
    })
}

/// An empty name stands for the first provider, which is the local one in a fleet of `up`.
fn is_local(provider: &str) -> bool {
    provider.is_empty() || provider == cloud_local::NAME
}

fn send(layout: &DataDirLayout, cluster: ClusterId, mut file: File) -> Result<LoadResponse> {
    let mut stream = match open_socket(layout, |path| UnixStream::connect(path)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(LoadResponse::UnknownCluster);
        }
        stream => {
            stream.with_context(|| format!("failed to connect to {}", layout.image_socket().display()))?
        }
    };

    // If the server refuses the request early, sending fails, and the response has the reason.
    let sent = writeln!(stream, "{cluster}").and_then(|()| io::copy(&mut file, &mut stream));
    if let Err(error) = sent.and_then(|_| stream.shutdown(Shutdown::Write))
        && !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
    {
        return Err(error).context("failed to send the file");
    }

    let response = BufReader::new(stream).lines().next().and_then(Result::ok);
    let response = response.ok_or_else(|| anyhow!("the fleet stopped before the image was loaded"))?;
    serde_json::from_str(&response).context("failed to parse the response of `roadstead up`")
}

fn describe(loaded: &LoadedImages, cluster: &str) -> String {
    let images = loaded.images.join(", ");
    let stored = format!("Stored {images} for cluster {cluster}");
    match loaded.machines {
        _ if loaded.simulated => format!("{stored}. Its machines are simulated, so no container runs."),
        0 => format!("{stored}, which has no running local machine. New machines will get it."),
        1 => format!("Loaded {images} on 1 machine of cluster {cluster}. New machines will get it too."),
        count => {
            format!("Loaded {images} on {count} machines of cluster {cluster}. New machines will get it too.")
        }
    }
}
