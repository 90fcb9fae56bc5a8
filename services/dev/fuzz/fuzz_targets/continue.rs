#![no_main]
//! Fuzzes continue tokens. A token is either rejected or survives a round trip.

#[allow(dead_code)]
#[path = "../../../tenant/registry/src/read/token.rs"]
mod token;

use libfuzzer_sys::fuzz_target;
use token::ContinueToken;

fn seeds() -> [String; 2] {
    [ContinueToken::new(7, "a/b", 1).encode(), ContinueToken::new(7, "/a/b", 1).at_latest_revision().encode()]
}

fuzz_target!(init: dev_fuzz::write_seeds(seeds()), |text: &str| {
    let Ok(read) = ContinueToken::decode(text) else { return };
    let again = ContinueToken::decode(&read.encode()).expect("a re-encoded token decodes");
    assert_eq!((again.rv, again.start, again.begun_ms), (read.rv, read.start, read.begun_ms));
});
