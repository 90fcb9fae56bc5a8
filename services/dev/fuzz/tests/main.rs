//! Replays the seeds and the saved inputs of every fuzz target.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, panic, thread};

use dev_fuzz::{TARGETS, Target};

const INPUTS: &str = "inputs";

fn entries(directory: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Returns the names of the inputs on which `target` panics.
fn failures(target: &Target) -> Vec<String> {
    let seeds = (target.seeds)().into_iter().enumerate();
    let seeds = seeds.map(|(number, input)| (format!("seed {number} of {}", target.name), input));
    let files = entries(&Path::new(INPUTS).join(target.name));
    let saved = files.iter().map(|file| (file.display().to_string(), fs::read(file).unwrap()));
    let fails = |input: &[u8]| panic::catch_unwind(|| (target.run)(input)).is_err();
    seeds.chain(saved).filter(|(_, input)| fails(input)).map(|(name, _)| name).collect()
}

#[test]
fn every_target_accepts_its_seeds_and_saved_inputs() {
    let directories = TARGETS.iter().map(|target| Path::new(INPUTS).join(target.name));
    assert_eq!(
        entries(Path::new(INPUTS)),
        directories.collect::<BTreeSet<_>>(),
        "each target has one directory"
    );
    let mut threads = Vec::new();
    for target in TARGETS {
        // The name shows up if the stack overflows. The stack is as large as that of a tokio worker.
        let builder = thread::Builder::new().name(target.name.to_owned()).stack_size(2 << 20);
        threads.push(builder.spawn(move || failures(target)).unwrap());
    }
    let failed: Vec<String> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}
