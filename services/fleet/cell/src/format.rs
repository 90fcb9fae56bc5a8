//! Records the newest data format that a cell's directory may contain, so that an older binary refuses it.
//!
//! The file `format` holds one number. A directory without it has format 1. Code that writes a newer format must
//! wait until this file names that format.
//!
//! Not here: the meaning of a format (`fleet_model::version`).

use std::path::{Path, PathBuf};
use std::time::Duration;

use fleet_model::fleet::FleetSettings;
use fleet_model::version::BuildVersion;
use tokio::sync::watch;

const FILE_NAME: &str = "format";
const FIRST_FORMAT: u32 = 1;
/// Interval between attempts to record a format, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why this binary must not open a data directory.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "{} has data format {format}, but version {} supports only formats {} to {}; run the version that \
         the rest of the fleet runs",
        directory.display(), build.version, build.min_format, build.max_format
    )]
    Unsupported { directory: PathBuf, format: u32, build: BuildVersion },
    #[error("failed to read the data format from {}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
}

/// Checks that this binary supports the format of `directory`, which may be new.
pub(crate) fn check(directory: &Path) -> Result<(), FormatError> {
    check_for(BuildVersion::current(), directory)
}

fn check_for(build: &BuildVersion, directory: &Path) -> Result<(), FormatError> {
    let format = read(directory)?.or(directory.join("store").exists().then_some(FIRST_FORMAT));
    match format.filter(|format| !build.supports(*format)) {
        Some(format) => {
            Err(FormatError::Unsupported { directory: directory.to_owned(), format, build: build.clone() })
        }
        None => Ok(()),
    }
}

fn read(directory: &Path) -> Result<Option<u32>, FormatError> {
    let path = directory.join(FILE_NAME);
    let format = match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map(Some).map_err(std::io::Error::other),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    };
    format.map_err(|source| FormatError::Unreadable { path, source })
}

/// Raises the recorded format whenever the fleet's format rises. Returns when the settings can no longer change.
pub(crate) async fn record(directory: PathBuf, mut settings: watch::Receiver<FleetSettings>) {
    let mut recorded = read(&directory).ok().flatten().unwrap_or(FIRST_FORMAT);
    loop {
        // A binary cannot write a format that it does not support.
        let format = settings.borrow_and_update().format.min(BuildVersion::current().max_format);
        if format > recorded {
            if let Err(error) =
                base_files::write_private(&directory.join(FILE_NAME), format!("{format}\n").as_bytes())
            {
                tracing::warn!(error = %base_error::chain(&*error), "failed to record the data format; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            recorded = format;
        }
        if settings.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_opens_only_with_a_binary_that_supports_its_format() {
        for (file, has_store, (min_format, max_format), expected) in [
            (None, false, (2, 3), "ok"),
            (None, true, (1, 2), "ok"),
            (None, true, (2, 3), "has data format 1, but version 9 supports only formats 2 to 3"),
            (Some("2\n"), true, (1, 2), "ok"),
            (Some("2\n"), true, (1, 1), "has data format 2, but version 9 supports only formats 1 to 1"),
            (Some("two"), true, (1, 2), "failed to read the data format"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            if let Some(content) = file {
                std::fs::write(directory.path().join(FILE_NAME), content).unwrap();
            }
            if has_store {
                std::fs::create_dir(directory.path().join("store")).unwrap();
            }
            let build = BuildVersion { version: "9".to_owned(), min_format, max_format };
            match check_for(&build, directory.path()) {
                Ok(()) => assert_eq!("ok", expected),
                Err(error) => assert!(expected != "ok" && error.to_string().contains(expected), "{error}"),
            }
        }
    }
}
