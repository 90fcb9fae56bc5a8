//! Generates a table of embedded files from `web/dist`, where `cargo xtask console` puts the built console.
//!
//! Building Roadstead does not require Node. Without a built console the table is empty, and the console's
//! pages explain how to build it. This script replaces an embedding crate because it is short, embeds only
//! the compressed variant of a file, and computes entity tags at build time.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};

fn main() {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    let dist = root.join("web/dist");

    // The directory is checked in empty, so watching it is cheap whether or not the console is built.
    println!("cargo::rerun-if-changed=web/dist");
    println!("cargo::rerun-if-changed=build.rs");

    let mut files = Vec::new();
    if dist.join("index.html").exists() {
        collect_files(&dist, &mut files);
    }
    files.sort();

    let mut table = format!("static FILES: [EmbeddedFile; {}] = [\n", files.len());
    for (index, file) in files.iter().enumerate() {
        let name =
            file.strip_prefix(&dist).expect("below dist").to_str().expect("file names in dist are UTF-8");
        let bytes = std::fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let mut hasher = DefaultHasher::new();
        hasher.write(&bytes);

        let compressed = file.with_added_extension("br");
        let is_brotli = compressed.exists();
        let stored = if is_brotli { &compressed } else { file };
        writeln!(
            table,
            "EmbeddedFile {{ path: {name:?}, content_type: {:?}, etag: \"\\\"{:016x}\\\"\", \
             stored: include_bytes!({:?}), is_brotli: {is_brotli}, decompressed: OnceLock::new() }},",
            content_type(name),
            hasher.finish(),
            copy_to_out_dir(stored, &out.join(index.to_string())),
        )
        .expect("writing to a String cannot fail");
    }
    table.push_str("];\n");

    std::fs::write(out.join("files.rs"), table).expect("OUT_DIR can be written");
}

fn collect_files(directory: &Path, files: &mut Vec<PathBuf>) {
    let entries =
        std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for entry in entries {
        let path = entry.expect("the directory is readable").path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if path.is_dir() {
            collect_files(&path, files);
        } else if !name.starts_with('.') && !name.ends_with(".br") {
            files.push(path);
        }
    }
}

/// Copies a file next to the table. Several checkouts may share a target directory, and a table that refers
/// to files of a deleted checkout would not compile.
fn copy_to_out_dir(file: &Path, copy: &Path) -> PathBuf {
    std::fs::copy(file, copy).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    copy.to_owned()
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "woff2" => "font/woff2",
        "txt" => "text/plain; charset=utf-8",
        // Do not guess: with `nosniff`, a browser refuses to run a file that has the wrong type.
        _ => panic!("{name}: add its content type to build.rs"),
    }
}
