//! Finds the programs that local nodes run.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A program that local nodes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequiredProgram {
    pub name: &'static str,
    /// The Debian package that contains the program.
    pub package: &'static str,
}

pub(crate) const UNSHARE: RequiredProgram = RequiredProgram { name: "unshare", package: "util-linux" };
const CNI_PLUGINS: RequiredProgram =
    RequiredProgram { name: "CNI plug-ins", package: "containernetworking-plugins" };
/// The demo image is built from this file, and has no libraries.
const BUSYBOX: RequiredProgram = RequiredProgram { name: "/bin/busybox (static)", package: "busybox-static" };

const ESSENTIAL: [RequiredProgram; 9] = [
    RequiredProgram { name: "containerd", package: "containerd" },
    RequiredProgram { name: "ctr", package: "containerd" },
    RequiredProgram { name: "runc", package: "runc" },
    RequiredProgram { name: "nft", package: "nftables" },
    RequiredProgram { name: "ip", package: "iproute2" },
    RequiredProgram { name: "nsenter", package: "util-linux" },
    UNSHARE,
    CNI_PLUGINS,
    BUSYBOX,
];

/// Only cloud volumes and host ports need these programs.
const FOR_SOME_PODS: [RequiredProgram; 2] = [
    RequiredProgram { name: "mkfs.ext4", package: "e2fsprogs" },
    RequiredProgram { name: "iptables", package: "iptables" },
];

impl RequiredProgram {
    pub(crate) fn is_essential(&self) -> bool {
        ESSENTIAL.contains(self)
    }
}

/// Returns the programs that are not installed, including those that only some pods need.
pub fn missing_programs() -> Vec<RequiredProgram> {
    let dirs = search_dirs();
    let is_installed = |program: &RequiredProgram| match *program {
        CNI_PLUGINS => cni_plugin_dir().is_some(),
        BUSYBOX => is_statically_linked(Path::new("/bin/busybox")),
        _ => find_program(program.name, &dirs).is_some(),
    };
    ESSENTIAL.into_iter().chain(FOR_SOME_PODS).filter(|program| !is_installed(program)).collect()
}

/// Returns the directory of the CNI plug-ins: that of Debian, of Fedora or of upstream's archive.
pub fn cni_plugin_dir() -> Option<PathBuf> {
    let dirs = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"].map(PathBuf::from);
    dirs.into_iter().find(|dir| dir.join("ptp").is_file())
}

/// Returns the directories of `PATH`, followed by the `sbin` directories, which an ordinary user's `PATH` lacks.
pub(crate) fn search_dirs() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").filter(|path| !path.is_empty());
    let path = path.unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    std::env::split_paths(&path).chain(["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from)).collect()
}

pub(crate) fn find_program(name: &str, dirs: &[PathBuf]) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    dirs.iter().map(|dir| dir.join(name)).find(is_executable)
}

/// A dynamically linked program names its loader, such as `/lib64/ld-linux-x86-64.so.2`, in its first page.
fn is_statically_linked(program: &Path) -> bool {
    let mut first_page = [0; 4096];
    File::open(program).and_then(|mut file| file.read_exact(&mut first_page)).is_ok()
        && !first_page.windows(4).any(|bytes| bytes == b"/ld-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProbeError;

    #[test]
    fn only_an_executable_file_is_a_program() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().join("missing"), dir.path().to_owned()];
        let file = dir.path().join("runc");
        std::fs::write(&file, "").unwrap();
        assert_eq!(find_program("runc", &dirs), None);

        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).unwrap();
        assert_eq!(find_program("runc", &dirs), Some(file));
    }

    #[test]
    fn a_dynamically_linked_or_missing_program_is_not_static() {
        assert!(!is_statically_linked(Path::new("/bin/sh")));
        assert!(!is_statically_linked(Path::new("/no/such/file")));
    }

    #[test]
    fn the_error_names_the_programs_and_the_advice_their_packages() {
        let error = ProbeError::MissingPrograms(ESSENTIAL[..4].to_vec());
        assert_eq!(error.to_string(), "this machine lacks containerd, ctr, runc, nft");
        assert!(error.advice().contains("`apt-get install containerd runc nftables`"));
    }
}
