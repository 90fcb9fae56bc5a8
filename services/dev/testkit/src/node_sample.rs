//! The samples of a node's files in `tests/fixtures/formats/N/node`, which every later agent must read.
//!
//! The files have the paths that they have on a node. `container-labels.json` and `dataplane-messages` are no files
//! there: the container runtime and the dataplane hold them while the agent is updated. The keys protect nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

/// A temporary copy of one format's samples. A reader may change it.
pub struct NodeSample {
    format: String,
    dir: TempDir,
}

impl NodeSample {
    /// The UID of the pod that the samples describe.
    pub const POD_UID: &str = "6f1c2a4e-8b3d-4c57-9e20-1a7d5b9c3f68";

    /// Returns the samples of all formats that have any.
    pub fn all() -> Vec<NodeSample> {
        let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/formats");
        let mut samples = Vec::new();
        for format in fs::read_dir(formats).unwrap().map(Result::unwrap) {
            let source = format.path().join("node");
            if source.exists() {
                let dir = tempfile::tempdir().unwrap();
                assert!(
                    Command::new("cp").arg("-RT").arg(source).arg(dir.path()).status().unwrap().success()
                );
                samples.push(NodeSample { format: format.file_name().display().to_string(), dir });
            }
        }
        assert!(!samples.is_empty(), "no format has samples of a node's files");
        samples
    }

    /// Returns the copy of the node's root directory.
    pub fn root(&self) -> &Path {
        self.dir.path()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.root().join("var/lib/roadstead")
    }

    pub fn kubelet_dir(&self) -> PathBuf {
        self.data_dir().join("kubelet")
    }

    /// Parses a JSON or YAML sample.
    pub fn document(&self, file: &Path) -> Value {
        let text = fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        base_yaml::from_slice(&text).unwrap()
    }

    /// Panics unless every field of the sample `file` has the same value in `written`, which may have more fields.
    pub fn assert_fields_kept(&self, file: &Path, written: &Value) {
        let name = file.strip_prefix(self.root()).unwrap().display();
        assert_contains(written, &self.document(file), &format!("format {}, {name}: ", self.format));
    }
}

fn assert_contains(actual: &Value, expected: &Value, position: &str) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, field) in fields {
                assert_contains(&actual[name], field, &format!("{position}.{name}"));
            }
        }
        (Value::Array(actual), Value::Array(expected)) if actual.len() == expected.len() => {
            for (index, item) in expected.iter().enumerate() {
                assert_contains(&actual[index], item, &format!("{position}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{position}"),
    }
}
