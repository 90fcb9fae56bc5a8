//! `cargo xtask docs`: builds the documentation site with mdBook.
//!
//! The pages link to files outside `docs/`, and mdBook publishes everything below its source directory. So the pages
//! and the files that they link to are first copied, with their paths in the repository.
//!
//! Not here: the table of contents (`docs/SUMMARY.md`) and mdBook's settings (`docs/book.toml`).

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{output, run};
use crate::tools;

const MDBOOK: &str = "mdbook=0.5.2";
const SUMMARY: &str = "docs/SUMMARY.md";
/// The table of contents names only this page of the Terraform reference. The others are listed below it.
const TERRAFORM_INDEX: &str = "terraform/docs/index.md";

/// Builds the site, and returns its directory.
pub fn build(root: &Path, target: &Path) -> Result<PathBuf> {
    run(&mut mdbook("build", root, target)?)?;
    Ok(target.join("site"))
}

/// Builds the site, and serves it on loopback until Ctrl-C.
pub fn serve(root: &Path, target: &Path) -> Result<()> {
    run(&mut mdbook("serve", root, target)?)
}

/// Prepares the book's sources, and returns the command that reads them.
fn mdbook(subcommand: &str, root: &Path, target: &Path) -> Result<Command> {
    let book = target.join("site-source");
    if book.exists() {
        fs::remove_dir_all(&book).with_context(|| format!("failed to remove {}", book.display()))?;
    }
    copy_sources(root, &book)?;

    let mut command = Command::new(tools::from_conda(target, "mdbook", MDBOOK)?.join("mdbook"));
    command.arg(subcommand).arg(book).arg("--dest-dir").arg(target.join("site"));
    Ok(command)
}

fn copy_sources(root: &Path, book: &Path) -> Result<()> {
    let source = book.join("src");
    let summary = table_of_contents(&read(root, SUMMARY)?, &list_pages(root, "terraform/docs/*s/")?);
    for page in list_pages(root, "docs/")? {
        ensure!(
            page == SUMMARY || link_targets(&summary).any(|listed| listed == page),
            "add {page} to {SUMMARY}"
        );
    }
    write(&source.join("SUMMARY.md"), summary.as_bytes())?;

    for page in link_targets(&summary) {
        let text = read(root, page)?;
        write(&source.join(page), without_front_matter(&text).as_bytes())?;
        for link in link_targets(&text).filter(|link| !link.ends_with(".md")) {
            let file = Path::new(page).with_file_name(link);
            if root.join(&file).is_file() {
                write(&source.join(&file), &fs::read(root.join(&file))?)?;
            }
        }
    }

    for file in ["book.toml", "site.css"] {
        write(&book.join(file), read(root, &format!("docs/{file}"))?.as_bytes())?;
    }
    Ok(())
}

/// Makes the links of `docs/SUMMARY.md` relative to the repository's root, and adds `terraform_pages`.
fn table_of_contents(summary: &str, terraform_pages: &[String]) -> String {
    // An entry with an empty link is the heading of a group.
    let summary = summary.replace("](", "](docs/").replace("](docs/../", "](").replace("](docs/)", "]()");

    let mut contents = String::new();
    for line in summary.lines() {
        writeln!(contents, "{line}").unwrap();
        if !line.contains(TERRAFORM_INDEX) {
            continue;
        }
        for page in terraform_pages {
            let name = page.trim_start_matches("terraform/docs/").trim_end_matches(".md");
            writeln!(contents, "  - [{name}]({page})").unwrap();
        }
    }
    contents
}

/// Returns the targets of the inline links and images in `markdown`, without their fragments.
fn link_targets(markdown: &str) -> impl Iterator<Item = &str> {
    markdown
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split([')', '#']).next())
        .filter(|link| !link.is_empty())
}

/// Removes the YAML block at the start of a page of the Terraform registry.
fn without_front_matter(page: &str) -> &str {
    page.strip_prefix("---\n").and_then(|rest| rest.split_once("\n---\n")).map_or(page, |(_, body)| body)
}

/// Returns the Markdown files whose paths start with `prefix`, which may have wildcards.
fn list_pages(root: &Path, prefix: &str) -> Result<Vec<String>> {
    let mut search = Command::new("git");
    search.args(["grep", "--no-index", "--files-with-matches", "", "--", &format!("{prefix}*.md")]);
    Ok(output(search.current_dir(root))?.lines().map(str::to_owned).collect())
}

fn read(root: &Path, file: &str) -> Result<String> {
    fs::read_to_string(root.join(file)).with_context(|| format!("failed to read {file}"))
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    fs::create_dir_all(path.parent().context("the path has no directory")?)?;
    fs::write(path, content).with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_copied_with_the_files_that_they_link_to() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            (SUMMARY, "- [Group]()\n  - [Guide](guide.md)\n- [Terraform](../terraform/docs/index.md)\n"),
            ("docs/book.toml", ""),
            ("docs/site.css", ""),
            ("docs/guide.md", "[Example](../examples/a.yaml#L1), [site](https://example.com)"),
            ("examples/a.yaml", "a"),
            ("examples/unlinked.yaml", "b"),
            (TERRAFORM_INDEX, "# Provider"),
            ("terraform/docs/resources/cluster.md", "---\npage_title: cluster\n---\n# Cluster"),
        ] {
            write(&root.path().join(file), text.as_bytes()).unwrap();
        }

        let book = tempfile::tempdir().unwrap();
        copy_sources(root.path(), book.path()).unwrap();
        let copied = |file| read(&book.path().join("src"), file).ok();
        assert_eq!(copied("examples/a.yaml").as_deref(), Some("a"));
        assert!(copied("SUMMARY.md").unwrap().starts_with("- [Group]()\n  - [Guide](docs/guide.md)\n"));
        assert_eq!(copied("examples/unlinked.yaml"), None);
        assert_eq!(copied("terraform/docs/resources/cluster.md").as_deref(), Some("# Cluster"));

        write(&root.path().join("docs/guides/new.md"), b"# New").unwrap();
        let error = copy_sources(root.path(), book.path()).unwrap_err();
        assert_eq!(error.to_string(), "add docs/guides/new.md to docs/SUMMARY.md");
    }
}
