//! The table of all targets. Each module has one target's seed inputs and its function `run`.

mod accept;
mod apply;
mod cel;
mod certificate;
mod continue_token;
mod definition;
mod hello;
mod json;
mod length;
mod openapi;
mod patch;
mod protobuf;
mod quantity;
mod query;
mod schedule;
mod schema;
mod selector;
mod spdy;
mod table;
mod token;
mod url;
mod websocket;
mod yaml;

use crate::Target;

/// All targets, sorted by name.
pub const TARGETS: &[Target] = &[
    Target {
        name: "accept",
        seeds: || to_inputs(accept::SEEDS),
        run: |data| accept::run(&String::from_utf8_lossy(data)),
    },
    Target { name: "apply", seeds: || to_inputs(apply::seeds()), run: apply::run },
    Target {
        name: "cel",
        seeds: || [to_inputs(cel::SEEDS), to_inputs(cel::hostile_seeds())].concat(),
        run: |data| cel::run(&String::from_utf8_lossy(data)),
    },
    Target { name: "certificate", seeds: || to_inputs(certificate::seeds()), run: certificate::run },
    Target {
        name: "continue",
        seeds: || to_inputs(continue_token::seeds()),
        run: |data| continue_token::run(&String::from_utf8_lossy(data)),
    },
    Target {
        name: "definition",
        seeds: || [to_inputs(definition::SEEDS), to_inputs(definition::hostile_seeds())].concat(),
        run: definition::run,
    },
    Target { name: "hello", seeds: || to_inputs(hello::seeds()), run: hello::run },
    Target {
        name: "json",
        seeds: || [to_inputs(json::seeds()), to_inputs(json::hostile_seeds())].concat(),
        run: json::run,
    },
    Target { name: "length", seeds: || to_inputs(length::SEEDS), run: length::run },
    Target { name: "openapi", seeds: || to_inputs(openapi::SEEDS), run: openapi::run },
    Target { name: "patch", seeds: || to_inputs(patch::SEEDS), run: patch::run },
    Target { name: "protobuf", seeds: || to_inputs(protobuf::seeds()), run: protobuf::run },
    Target {
        name: "quantity",
        seeds: || to_inputs(quantity::SEEDS),
        run: |data| quantity::run(&String::from_utf8_lossy(data)),
    },
    Target {
        name: "query",
        seeds: || to_inputs(query::SEEDS),
        run: |data| query::run(&String::from_utf8_lossy(data)),
    },
    Target {
        name: "schedule",
        seeds: || to_inputs(schedule::SEEDS),
        run: |data| schedule::run(&String::from_utf8_lossy(data)),
    },
    Target { name: "schema", seeds: || to_inputs(schema::SEEDS), run: schema::run },
    Target {
        name: "selector",
        seeds: || to_inputs(selector::SEEDS),
        run: |data| selector::run(&String::from_utf8_lossy(data)),
    },
    Target { name: "spdy", seeds: || to_inputs(spdy::SEEDS), run: spdy::run },
    Target { name: "table", seeds: || to_inputs(table::seeds()), run: table::run },
    Target {
        name: "token",
        seeds: || to_inputs(token::seeds()),
        run: |data| token::run(&String::from_utf8_lossy(data)),
    },
    Target {
        name: "url",
        seeds: || [to_inputs(url::SEEDS), to_inputs(url::hostile_seeds())].concat(),
        run: |data| url::run(&String::from_utf8_lossy(data)),
    },
    Target { name: "websocket", seeds: || to_inputs(websocket::SEEDS), run: websocket::run },
    Target {
        name: "yaml",
        seeds: || [to_inputs(yaml::SEEDS), to_inputs(yaml::hostile_seeds())].concat(),
        run: yaml::run,
    },
];

fn to_inputs<I: AsRef<[u8]>>(seeds: impl IntoIterator<Item = I>) -> Vec<Vec<u8>> {
    seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect()
}
