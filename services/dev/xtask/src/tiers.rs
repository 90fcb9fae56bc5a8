//! Decides which tests a run includes. Start at [`TestSelection::new`].
//!
//! A test that needs a tool or a privilege has the attribute `#[ignore = "NEED; INSTRUCTION"]`, and the instruction is
//! the command of its tier. There is no second list of such tests. See `docs/contributing/testing.md`.
//!
//! Not here: probing the machine (`machine`), and running the tests (`test_run`).

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::clients;
use crate::command::output;

/// A set of tests. Each tier builds the packages and needs the tools of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TestTier {
    Default,
    /// Only the tests in [`SYSTEM_SAMPLE`].
    SystemSample,
    System,
    Long,
}

const RUN_DEFAULT: &str = "run `cargo xtask test`";
const RUN_SYSTEM: &str = "run `cargo xtask test --system`";
const RUN_LONG: &str = "run `cargo xtask test --long`";

/// The package and the name of one test each for containerd, PostgreSQL, S3, Terraform and Chromium.
const SYSTEM_SAMPLE: [(&str, &str); 5] = [
    ("end-to-end", "node::kubectl_runs_a_real_deployment_on_a_real_node"),
    ("end-to-end", "recovery::fleet_survives_an_old_dump_a_lost_database_and_lost_cells"),
    ("cell-server", "backup::a_lost_cluster_returns_with_its_identity"),
    ("end-to-end", "terraform::the_quickstart_works"),
    ("end-to-end", "console::console_supports_the_main_user_journey"),
];

impl TestTier {
    /// Returns the packages that this tier does not build.
    pub fn excluded_packages(self) -> &'static [&'static str] {
        match self {
            TestTier::Default => &["cloud-aws", "dev-bench", "dev-link-bench", clients::PROVIDER],
            TestTier::SystemSample => &["cloud-aws", "dev-bench", "dev-link-bench"],
            TestTier::System | TestTier::Long => &[],
        }
    }

    fn includes(self, instruction: &str) -> bool {
        match instruction {
            RUN_DEFAULT => true,
            RUN_SYSTEM => self >= TestTier::System,
            RUN_LONG => self >= TestTier::Long,
            _ => false,
        }
    }
}

/// A need of tests, such as "needs root", that this machine does not meet.
#[derive(Debug)]
pub struct UnmetNeed {
    pub need: &'static str,
    /// A lower-case clause that says what the machine lacks.
    pub cause: String,
}

/// A test with the attribute `ignore`, and the two parts of its reason.
#[derive(Debug, PartialEq)]
pub struct IgnoredTest {
    package: String,
    name: String,
    need: String,
    instruction: String,
}

impl IgnoredTest {
    /// Asks a test program for its ignored tests. None of them runs.
    ///
    /// # Errors
    /// Fails if a test does not say what it needs and how to run it.
    pub fn list(package: &str, program: &Path) -> Result<Vec<IgnoredTest>> {
        let listing = output(Command::new(program).args(["--list", "--ignored", "--format=terse"]))?;
        let names: Vec<&str> = listing.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }

        // The listing has no reasons. The program prints them only when it is asked to run the tests.
        let report = output(Command::new(program).args(["--format=pretty", "--exact"]).args(&names))?;
        names.into_iter().map(|name| IgnoredTest::parse(package, name, &report)).collect()
    }

    fn parse(package: &str, name: &str, report: &str) -> Result<IgnoredTest> {
        let prefix = format!("test {name} ... ignored, ");
        let reason = report.lines().find_map(|line| line.strip_prefix(&prefix));
        let (need, instruction) = reason.and_then(|reason| reason.rsplit_once("; ")).with_context(|| {
            format!("the test {name} of {package} must have a reason such as \"needs root; {RUN_SYSTEM}\"")
        })?;
        Ok(IgnoredTest {
            package: package.to_owned(),
            name: name.to_owned(),
            need: need.to_owned(),
            instruction: instruction.to_owned(),
        })
    }
}

/// The tests of one run.
#[derive(Debug)]
pub struct TestSelection {
    /// A filterset for `cargo nextest run --run-ignored all`.
    pub filterset: String,
    /// Says how many tests are left out, and how to run them.
    pub summary: String,
}

impl TestSelection {
    /// Selects the tests of `tier` whose needs are met. `unbuilt_tests` is the number of tests in the tier's excluded
    /// packages.
    ///
    /// # Errors
    /// Fails if a test of the sample no longer exists, because nextest would leave it out without a word.
    pub fn new(
        tier: TestTier,
        ignored: &[IgnoredTest],
        unmet: &[UnmetNeed],
        unbuilt_tests: usize,
    ) -> Result<TestSelection> {
        if tier == TestTier::SystemSample {
            return TestSelection::sample(ignored);
        }

        let mut left_out = Vec::new();
        let mut counts = BTreeMap::from([(RUN_SYSTEM.to_owned(), unbuilt_tests)]);
        for test in ignored {
            let instruction = if !tier.includes(&test.instruction) {
                test.instruction.clone()
            } else if let Some(UnmetNeed { need, cause }) = unmet.iter().find(|unmet| unmet.need == test.need)
            {
                format!("{RUN_DEFAULT} elsewhere: each {need}, but {cause}")
            } else {
                continue;
            };
            *counts.entry(instruction).or_default() += 1;
            left_out.push((test.package.as_str(), test.name.as_str()));
        }
        Ok(TestSelection { filterset: format!("not ({})", filterset(&left_out)), summary: summary(counts) })
    }

    fn sample(ignored: &[IgnoredTest]) -> Result<TestSelection> {
        for (package, name) in SYSTEM_SAMPLE {
            let exists = ignored.iter().any(|test| test.package == package && test.name == name);
            ensure!(exists, "{package} has no test {name}; update SYSTEM_SAMPLE in {}", file!());
        }
        let summary =
            format!("these were {} of the system tests; for all, {RUN_SYSTEM}", SYSTEM_SAMPLE.len());
        Ok(TestSelection { filterset: filterset(&SYSTEM_SAMPLE), summary })
    }
}

/// Returns a filterset that matches exactly these pairs of a package and a test.
fn filterset(tests: &[(&str, &str)]) -> String {
    let mut names_by_package: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (package, name) in tests {
        names_by_package.entry(package).or_default().push(name);
    }

    let mut filterset = "none()".to_owned();
    for (package, names) in names_by_package {
        filterset += &format!(" or (package(={package}) and test(/^({})$/))", names.join("|"));
    }
    filterset
}

/// Lists the number of tests for each instruction, with the largest first.
fn summary(counts: BTreeMap<String, usize>) -> String {
    let mut summary = format!("{} tests were left out. To run them:", counts.values().sum::<usize>());
    let mut rows: Vec<_> = counts.into_iter().filter(|(_, count)| *count > 0).collect();
    rows.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    for (instruction, count) in rows {
        summary += &format!("\n{count:>6}  {instruction}");
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = "\
test kubectl ... ignored, needs kubectl; run `cargo xtask test`
test pod ... ignored, needs root; run `cargo xtask test`
test zones ... ignored, needs root; run `cargo xtask test --system`
test soak ... ignored, slow; run `cargo xtask test --long`
test vm ... ignored, needs QEMU; run `cargo xtask test --vm`
test bare ... ignored
test vague ... ignored, flaky
";

    fn select(tier: TestTier, unmet: &[UnmetNeed]) -> Result<TestSelection> {
        let names = ["kubectl", "pod", "zones", "soak", "vm"];
        TestSelection::new(tier, &names.map(|name| IgnoredTest::parse("p", name, REPORT).unwrap()), unmet, 10)
    }

    fn without_root() -> [UnmetNeed; 1] {
        [UnmetNeed { need: "needs root", cause: "this process may not mount".to_owned() }]
    }

    #[test]
    fn a_tier_leaves_out_later_tiers_and_unmet_needs() {
        for (tier, unmet, expected) in [
            (TestTier::Default, &without_root()[..], "pod|zones|soak|vm"),
            (TestTier::Default, &[], "zones|soak|vm"),
            (TestTier::System, &[], "soak|vm"),
            (TestTier::Long, &[], "vm"),
        ] {
            let expected = format!("not (none() or (package(=p) and test(/^({expected})$/)))");
            assert_eq!(select(tier, unmet).unwrap().filterset, expected, "{tier:?}");
        }
    }

    #[test]
    fn the_summary_counts_every_test_that_did_not_run() {
        let expected = "\
14 tests were left out. To run them:
    11  run `cargo xtask test --system`
     1  run `cargo xtask test --long`
     1  run `cargo xtask test --vm`
     1  run `cargo xtask test` elsewhere: each needs root, but this process may not mount";
        assert_eq!(select(TestTier::Default, &without_root()).unwrap().summary, expected);
    }

    #[test]
    fn a_test_without_an_instruction_is_an_error() {
        for name in ["bare", "vague"] {
            assert!(IgnoredTest::parse("p", name, REPORT).is_err(), "{name}");
        }
    }

    #[test]
    fn a_sample_with_a_missing_test_is_an_error() {
        let error = select(TestTier::SystemSample, &[]).unwrap_err();
        assert!(error.to_string().contains("has no test"), "{error}");
    }

    #[test]
    fn the_reasons_are_read_from_a_real_test_program() {
        let ignored = IgnoredTest::list("xtask", &std::env::current_exe().unwrap()).unwrap();
        assert!(ignored.iter().any(|test| test.name.starts_with("dist::") && test.instruction == RUN_SYSTEM));
    }
}
