//! Converts between objects and HTTP bodies in JSON, YAML and protobuf.
//!
//! `negotiate` selects the format. `decode` reads request bodies. `encode`, `lists` and `tables` build
//! responses. All of them work on JSON, which `transcode` converts from and to the other formats. `cache`
//! keeps the encoded items of long lists.
//!
//! Not here: the YAML and protobuf implementations (`api-wire`).

pub mod cache;
pub mod decode;
pub mod encode;
pub mod lists;
pub mod negotiate;
pub mod tables;
pub mod transcode;
