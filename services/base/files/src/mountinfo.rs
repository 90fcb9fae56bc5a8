//! Reads the mount table of a Linux process. The format is described in `proc_pid_mountinfo(5)`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Debug)]
pub struct MountEntry {
    /// The device number, as `MAJOR:MINOR`.
    pub device: String,
    pub mount_point: PathBuf,
    pub fs_type: String,
    /// The options of the file system, separated by commas.
    pub super_options: String,
}

/// Returns the mounts of the process with the directory `process`, such as `/proc/self`, in the kernel's order.
pub fn read(process: impl AsRef<Path>) -> io::Result<Vec<MountEntry>> {
    Ok(parse(&fs::read(process.as_ref().join("mountinfo"))?))
}

/// Parses a mount table, whose paths need not be UTF-8.
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let device = text(fields.nth(2)?);
    let mount_point = unescape(fields.nth(1)?);

    // A hyphen ends the optional fields.
    fields.find(|field| *field == b"-")?;
    Some(MountEntry {
        device,
        mount_point,
        fs_type: text(fields.next()?),
        super_options: text(fields.nth(1)?),
    })
}

/// Decodes the octal escapes that the kernel writes for whitespace and backslashes.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    loop {
        let (byte, rest) = match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn mount_points_keep_their_bytes() {
        let mounts =
            super::parse(b"31 30 7:3 / /a\\040b\\011\\012\\134040\xff rw shared:1 - ext4  rw,sync\n");
        let [mount] = &mounts[..] else { panic!("{mounts:?}") };
        assert_eq!(mount.mount_point.as_os_str().as_encoded_bytes(), b"/a b\t\n\\040\xff");
        assert_eq!([&mount.device, &mount.fs_type, &mount.super_options], ["7:3", "ext4", "rw,sync"]);
    }
}
