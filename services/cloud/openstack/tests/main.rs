//! Tests of the OpenStack provider: `real` drives OpenStack's services, and `recorded` replays their responses.

mod real;
mod recorded;
mod support;
