//! Integration tests of `api-cel`. They share one binary, because each binary is linked separately.

mod costs;
mod language;
mod messages;
mod robust;
