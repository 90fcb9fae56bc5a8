//! Limits the files that a thread can open, with Landlock. See landlock(7).

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetError, Scope, make_bitflags,
};
use nix::errno::Errno;
use nix::libc;

use crate::{AllowedPaths, ConfineError};

pub(crate) const FEATURE: &str = "Landlock";

/// Linux 5.19. The first version forbids every move of a file to another directory, which the store needs.
const MIN_ABI: ABI = ABI::V2;

/// Linux 6.12. A later version also limits the Unix sockets that a process can connect to. We do not use that, because
/// the directory of a KMS plug-in's socket is usually created anew when the plug-in restarts.
const MAX_ABI: ABI = ABI::V6;

const READ: BitFlags<AccessFs> = make_bitflags!(AccessFs::{ReadFile | ReadDir});

/// It leaves out symbolic links, with which a process could redirect the writes of a more privileged one.
const WRITE: BitFlags<AccessFs> = make_bitflags!(AccessFs::{
    ReadFile | ReadDir | WriteFile | Truncate | MakeReg | MakeDir | RemoveFile | RemoveDir | Refer
});

/// Libraries of the name service, time zones, root certificates, and the figures of the process and its cgroup.
/// Landlock itself hides the memory, environment and open files of other processes in `/proc`.
const SYSTEM_PATHS: &[&str] =
    &["/usr", "/lib", "/lib64", "/proc", "/sys/fs/cgroup", "/sys/devices/system/cpu", "/dev/urandom"];

/// The parts of `/etc` that root may read. Other users may read all of it, as far as its permissions allow.
const PUBLIC_SETTINGS: &[&str] = &[
    "/etc/ca-certificates",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/resolv.conf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
];

/// The variables with which libraries are told where to find system files.
const PATH_VARIABLES: [&str; 3] = ["SSL_CERT_FILE", "SSL_CERT_DIR", "TZDIR"];

/// Restricts the calling thread. Returns false if the kernel lacks the feature.
pub(crate) fn restrict(paths: &AllowedPaths) -> Result<bool, ConfineError> {
    // The crate reports every failure of its first system call as a missing feature, also a refusal by a filter.
    Errno::clear();
    let ruleset = Ruleset::default();
    let probe_result = Errno::last();
    let ruleset =
        ruleset.set_compatibility(CompatLevel::HardRequirement).handle_access(AccessFs::from_all(MIN_ABI));
    let ruleset = match (ruleset, probe_result) {
        (Ok(ruleset), _) => ruleset,
        // The first value stands for success, with an old version.
        (Err(_), Errno::UnknownErrno | Errno::ENOSYS | Errno::EOPNOTSUPP) => return Ok(false),
        (Err(_), errno) => return Err(ConfineError::refused(FEATURE, errno)),
    };

    let mut ruleset = ruleset
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::from_all(MAX_ABI))
        .and_then(|ruleset| ruleset.scope(Scope::Signal))
        .and_then(Ruleset::create)
        .map_err(refused)?;
    for path in system_paths().iter().chain(&paths.read) {
        ruleset = allow(ruleset, path, READ)?;
    }
    for path in &paths.write {
        ruleset = allow(ruleset, path, WRITE)?;
    }

    ruleset.restrict_self().map_err(refused)?;
    Ok(true)
}

fn system_paths() -> Vec<PathBuf> {
    // A DHCP client replaces `/etc/resolv.conf`, and only a rule for its directory covers the new file. For root, that
    // rule would also expose the machine's secrets.
    let settings = if nix::unistd::geteuid().is_root() { PUBLIC_SETTINGS } else { &["/etc"] };
    let mut paths: Vec<PathBuf> = SYSTEM_PATHS.iter().chain(settings).map(PathBuf::from).collect();

    // With systemd-resolved or NetworkManager, the file is a link into a directory of their own.
    let resolver_file = std::fs::canonicalize("/etc/resolv.conf").unwrap_or_default();
    let is_own_directory = |directory: &&Path| directory.components().count() > 2;
    paths.extend(resolver_file.parent().filter(is_own_directory).map(Path::to_owned));

    // A backtrace reads the symbols of the program.
    paths.extend(std::env::current_exe());
    for value in PATH_VARIABLES.iter().filter_map(std::env::var_os) {
        paths.extend(std::env::split_paths(&value));
    }
    paths
}

fn allow(
    ruleset: RulesetCreated,
    path: &Path,
    access: BitFlags<AccessFs>,
) -> Result<RulesetCreated, ConfineError> {
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path);
    let (is_directory, file) = match opened.and_then(|file| Ok((file.metadata()?.is_dir(), file))) {
        Ok(opened) => opened,
        // The process could not use the path anyway. A backup disk that is missing or broken must not stop its start.
        Err(error) if is_unusable(&error) => return Ok(ruleset),
        Err(source) => return Err(ConfineError::Path { path: path.to_owned(), source }),
    };

    let access = if is_directory { access } else { access & AccessFs::from_file(MAX_ABI) };
    ruleset.add_rule(PathBeneath::new(file, access)).map_err(refused)
}

fn is_unusable(error: &io::Error) -> bool {
    let codes = [libc::ENOENT, libc::ENOTDIR, libc::EACCES, libc::ESTALE, libc::ENOTCONN, libc::EIO];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

fn refused(error: RulesetError) -> ConfineError {
    ConfineError::refused(FEATURE, error)
}
