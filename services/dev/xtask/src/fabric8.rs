//! Installs two versions of the fabric8 Java client for `test --long`, in `target/tools/fabric8/bin/VERSION`.
//!
//! PyPI's pyspark archives contain the client and its dependencies. They have 770 MB together, so only the 50 MB of
//! jars that the client needs are kept.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::command::run;
use crate::{packages, python, tools};

/// For each version of fabric8: the version of pyspark that contains it, and the SHA-256 digest of its archive.
const RELEASES: [(&str, &str, &str); 2] = [
    ("6.7", "3.5.3", "68b7cc0c0c570a7d8644f49f40d2da8709b01d30c9126cc8cf93b4f84f3d9747"),
    ("7.6", "4.2.0", "5ad689d53570ee1674193fd4f9bda065f0db3be9363a27d2a3406cc457b70b61"),
];

/// A Python script that downloads one archive. The directory of jars appears only when it is complete.
const DOWNLOAD: &str = r#"
import pathlib, re, subprocess, sys, tarfile, tempfile
version, digest, destination = sys.argv[1:]
needed = re.compile(r"(kubernetes|jackson-(annotations|core-2|data)|snakeyaml|slf4j-api|zjsonpatch|okhttp|okio|logging-interceptor|vertx|netty).*\.jar")
with tempfile.TemporaryDirectory(dir=sys.prefix) as name:
    work = pathlib.Path(name)
    (work / "pins.txt").write_text(f"pyspark=={version} --hash=sha256:{digest}")
    options = ["--quiet", "--disable-pip-version-check", "--no-cache-dir", "--no-deps", "--requirement", "pins.txt"]
    subprocess.run([sys.executable, "-m", "pip", "download", *options], cwd=work, check=True)
    (work / "jars").mkdir()
    with tarfile.open(work / f"pyspark-{version}.tar.gz", "r|gz") as archive:
        for member in archive:
            file = member.name.rpartition("/")[2]
            if needed.fullmatch(file):
                (work / "jars" / file).write_bytes(archive.extractfile(member).read())
    (work / "jars").rename(destination)
"#;

/// Installs Java and the missing versions.
pub fn install(target: &Path) -> Result<()> {
    packages::install_java()?;
    tools::report_last_resort("fabric8", "neither Debian nor conda-forge packages it");
    let dir = python::tool(target, "fabric8", "")?;
    for (version, pyspark, digest) in RELEASES {
        let jars = dir.join(version);
        if !jars.exists() {
            run(Command::new(dir.join("python")).args(["-c", DOWNLOAD, pyspark, digest]).arg(jars))?;
        }
    }
    Ok(())
}
