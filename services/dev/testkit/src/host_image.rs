//! Builds images from this machine's programs, so that no test needs a registry.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{TestFleet, stdout_of};

/// Writes `image.tar` in the format of `docker save`, from the directory `root`, with the name `$0`. The directory `$1`
/// is first in its `PATH`.
const PACK_IMAGE: &str = r#"
tar -cf layer.tar -C root .
cat > config.json <<EOF
{"os": "linux", "architecture": "$(dpkg --print-architecture)", "config": {"Env": ["PATH=$1:/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c 1-64)"]}}
EOF
echo "[{\"RepoTags\": [\"$0\"], \"Config\": \"config.json\", \"Layers\": [\"layer.tar\"]}]" > manifest.json
tar -cf image.tar layer.tar config.json manifest.json
"#;

/// Builds the image `name`, and gives it to the machines of `cluster`. The shell script `fill` creates the directory
/// `root` with the image's files, and gets the directory `programs` as `$1`.
pub(crate) fn load(fleet: &TestFleet, cluster: &str, name: &str, programs: &Path, fill: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = format!("{fill}{PACK_IMAGE}");
    stdout_of(Command::new("sh").args(["-ec", &script, name]).arg(programs).current_dir(dir.path()))?;

    let file = dir.path().join("image.tar");
    let file = file.to_str().context("the temporary directory's name is not UTF-8")?;
    fleet.roadstead(&["image", "load", file, "--org", "demo", "--cluster", cluster]).map(drop)
}
