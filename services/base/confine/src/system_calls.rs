//! Limits the system calls of a thread, with a seccomp filter. See seccomp(2).
//!
//! The filter lists what is allowed, so the system calls of newer kernels are refused until they are added here.

use std::collections::BTreeMap;

use nix::libc::{self, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

use crate::ConfineError;

pub(crate) const FEATURE: &str = "seccomp";

/// Libraries respond to this error with an older system call, such as `clone` in place of `clone3`.
const REFUSAL: SeccompAction = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());

/// Landlock checks the paths. It does not cover changes of the mode, the owner or the extended attributes, so those
/// calls are left out.
const FILES: &[c_long] = &[
    libc::SYS_close,
    libc::SYS_copy_file_range,
    libc::SYS_dup,
    libc::SYS_dup3,
    libc::SYS_faccessat,
    libc::SYS_fallocate,
    libc::SYS_fcntl,
    libc::SYS_fdatasync,
    libc::SYS_flock,
    libc::SYS_fstat,
    libc::SYS_fstatfs,
    libc::SYS_fsync,
    libc::SYS_ftruncate,
    libc::SYS_getcwd,
    libc::SYS_getdents64,
    libc::SYS_linkat,
    libc::SYS_lseek,
    libc::SYS_mkdirat,
    libc::SYS_newfstatat,
    libc::SYS_openat,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_read,
    libc::SYS_readlinkat,
    libc::SYS_readv,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_statfs,
    libc::SYS_statx,
    libc::SYS_unlinkat,
    libc::SYS_write,
    libc::SYS_writev,
];

const NETWORK: &[c_long] = &[
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_eventfd2,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_listen,
    libc::SYS_pipe2,
    libc::SYS_ppoll,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
    libc::SYS_socketpair,
];

const MEMORY_AND_THREADS: &[c_long] = &[
    libc::SYS_brk,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_prctl,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
];

const TIME_AND_IDENTITY: &[c_long] = &[
    libc::SYS_clock_getres,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_getcpu,
    libc::SYS_getegid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getpid,
    libc::SYS_getppid,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_gettid,
    libc::SYS_gettimeofday,
    libc::SYS_getuid,
    libc::SYS_nanosleep,
    libc::SYS_sysinfo,
    libc::SYS_uname,
];

/// Older forms of the calls above, which newer architectures do not have.
#[cfg(target_arch = "x86_64")]
const OLDER_FORMS: &[c_long] = &[
    libc::SYS_access,
    libc::SYS_dup2,
    libc::SYS_epoll_wait,
    libc::SYS_link,
    libc::SYS_lstat,
    libc::SYS_mkdir,
    libc::SYS_open,
    libc::SYS_poll,
    libc::SYS_readlink,
    libc::SYS_rename,
    libc::SYS_rmdir,
    libc::SYS_stat,
    libc::SYS_time,
    libc::SYS_unlink,
];
#[cfg(not(target_arch = "x86_64"))]
const OLDER_FORMS: &[c_long] = &[];

/// Restricts the calling thread. Returns false if the kernel lacks the feature.
pub(crate) fn restrict() -> Result<bool, ConfineError> {
    let program = build_program().map_err(|error| ConfineError::refused(FEATURE, error))?;
    match seccompiler::apply_filter(&program) {
        Ok(()) => Ok(true),
        Err(seccompiler::Error::Seccomp(error)) if error.raw_os_error() == Some(libc::ENOSYS) => Ok(false),
        Err(error) => Err(ConfineError::refused(FEATURE, error)),
    }
}

fn build_program() -> Result<BpfProgram, BackendError> {
    use SeccompCmpOp::{Eq, MaskedEq, Ne};

    // A call with no rules is always allowed. Otherwise all conditions of one of its rules must hold.
    let always = [FILES, NETWORK, MEMORY_AND_THREADS, TIME_AND_IDENTITY, OLDER_FORMS].concat();
    let mut rules: BTreeMap<c_long, Vec<SeccompRule>> =
        always.into_iter().map(|call| (call, Vec::new())).collect();

    // Threads are allowed, but no other processes, and no signals or limits for them.
    let thread_flag = libc::CLONE_THREAD as u64;
    rules.insert(libc::SYS_clone, vec![rule(0, &[(MaskedEq(thread_flag), thread_flag)])?]);
    rules.insert(libc::SYS_tgkill, vec![rule(0, &[(Eq, std::process::id().into())])?]);
    rules.insert(libc::SYS_prlimit64, vec![rule(0, &[(Eq, 0)])?]);

    // The resolver asks for the machine's addresses through netlink.
    let families = [libc::AF_INET, libc::AF_INET6, libc::AF_UNIX, libc::AF_NETLINK];
    let families = families.into_iter().map(|family| rule(0, &[(Eq, family as u64)]));
    rules.insert(libc::SYS_socket, families.collect::<Result<_, _>>()?);

    // These two requests would type commands into the terminal from which the process was started.
    let terminal_input = [(Ne, libc::TIOCSTI), (Ne, libc::TIOCLINUX)];
    rules.insert(libc::SYS_ioctl, vec![rule(1, &terminal_input)?]);

    SeccompFilter::new(rules, REFUSAL, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?.try_into()
}

/// Returns a rule about the lower 32 bits of one argument. The kernel ignores the others in these arguments.
fn rule(argument: u8, comparisons: &[(SeccompCmpOp, u64)]) -> Result<SeccompRule, BackendError> {
    let conditions = comparisons.iter().map(|(operator, value)| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator.clone(), *value)
    });
    SeccompRule::new(conditions.collect::<Result<_, _>>()?)
}
