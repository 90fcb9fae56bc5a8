//! The simulation as continuous integration runs it, and the reasons to believe it.

use std::collections::BTreeMap;
use std::process::Command;

/// Always the same ones, so that a run fails only for the change that it tests.
const SEEDS: u64 = 40;

/// Whether all seeds passed, and what was printed.
fn simulate(arguments: &str) -> (bool, String) {
    let ran = Command::new(env!("CARGO_BIN_EXE_dev-simulator")).args(arguments.split(' ')).output();
    let ran = ran.expect("the simulator starts");
    (ran.status.success(), String::from_utf8_lossy(&ran.stdout).into_owned())
}

#[test]
fn the_invariants_hold_over_many_seeds() {
    let (passed, said) = simulate(&format!("--seeds {SEEDS}"));
    assert!(passed, "{said}");
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (name, count) in said.split_whitespace().filter_map(|word| word.split_once('=')) {
        *counts.entry(name).or_default() += count.parse().unwrap_or(0);
    }
    // Invariants also hold where nothing happens.
    let least = [("writes", 50 * SEEDS), ("reads", 50 * SEEDS), ("errors", SEEDS), ("terms", 5 * SEEDS)];
    for (name, least) in least.into_iter().chain([("moved", 1), ("rebuilt", 1), ("rotated", 1)]) {
        assert!(counts.get(name) >= Some(&least), "too few {name}: {counts:?}");
    }
}

#[test]
fn one_seed_gives_one_history_whether_or_not_it_is_traced() {
    let digest = |arguments: String| {
        let (_, said) = simulate(&arguments);
        said.split(' ')
            .find(|word| word.starts_with("digest="))
            .unwrap_or_else(|| panic!("{said}"))
            .to_owned()
    };
    let mut digests = Vec::new();
    for seed in 0..4 {
        let first = digest(format!("--seed {seed}"));
        assert_eq!(digest(format!("--seed {seed} --trace info")), first, "seed {seed}");
        assert!(!digests.contains(&first), "seed {seed} repeats another");
        digests.push(first);
    }
}

#[test]
fn disks_that_lie_are_found_out_and_the_failure_says_how_to_repeat_it() {
    let (passed, said) = simulate("--seed 3 --lying-disks");
    assert!(!passed && said.starts_with("seed 3 FAILED"), "{said}");
    let (_, arguments) = said.trim().rsplit_once(" -- ").expect("a command");
    assert_eq!(simulate(arguments), (false, said.clone()));
}
