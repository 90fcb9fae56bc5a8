//! Integration tests of `node-kubelet`. They share one binary, because each binary is linked separately.

mod kubelet;
mod machine;
