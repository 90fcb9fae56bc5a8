//! Embeds the files `migrations/<version>_<description>.sql` as a table.
//!
//! `sqlx::migrate!` does the same, but would compile aws-lc, SQLite and rustls a second time for the build machine.

use std::fmt::Write as _;
use std::path::PathBuf;

const MIGRATIONS: &str = "../../../migrations";

fn main() {
    println!("cargo::rerun-if-changed={MIGRATIONS}");
    let entries = std::fs::read_dir(MIGRATIONS).expect("the directory of migrations is readable");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("the entry is readable").path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "sql"));
    files.sort();

    let mut table = String::from("&[\n");
    for file in files {
        let name = file.file_stem().and_then(|stem| stem.to_str()).expect("the file's name is UTF-8");
        let (version, description) = name.split_once('_').expect("the name is <version>_<description>");
        let version: i64 = version.parse().expect("the version is a number");
        let description = description.replace('_', " ");
        let sql = std::fs::read_to_string(&file).expect("the migration is readable");
        writeln!(table, "({version}, {description:?}, {sql:?}),").expect("writing to a String cannot fail");
    }
    table.push_str("]\n");

    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    std::fs::write(out.join("migrations.rs"), table).expect("OUT_DIR can be written");
}
