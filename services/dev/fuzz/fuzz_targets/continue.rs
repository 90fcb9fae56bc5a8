#![no_main]
//! Fuzzes continue tokens. A token is either rejected or survives a round trip.

#[allow(dead_code)]
#[path = "../../../tenant/registry/src/read/token.rs"]
mod token;

use libfuzzer_sys::fuzz_target;
use token::Token;

fn first() -> [String; 2] {
    [Token::new(7, "a/b", 1).encode(), Token::new(7, "/a/b", 1).at_latest_revision().encode()]
}

fuzz_target!(init: dev_fuzz::begin_with(first()), |text: &str| {
    let Ok(read) = Token::decode(text) else { return };
    let again = Token::decode(&read.encode()).expect("what was read reads again");
    assert_eq!((again.rv, again.start, again.begun_ms), (read.rv, read.start, read.begun_ms));
});
