//! Fuzzes continue tokens. A token is either rejected or survives a round trip.

use crate::continue_token::ContinueToken;

pub(super) fn seeds() -> [String; 2] {
    [
        ContinueToken::new(7, "a/b", 1, Some(3)).encode(),
        ContinueToken::new(7, "/a/b", 1, None).at_latest_revision().encode(),
    ]
}

pub(super) fn run(text: &str) {
    let Ok(read) = ContinueToken::decode(text) else { return };
    let again = ContinueToken::decode(&read.encode()).expect("a re-encoded token decodes");
    assert_eq!((again.rv, again.start, again.begun_ms), (read.rv, read.start, read.begun_ms));
}
