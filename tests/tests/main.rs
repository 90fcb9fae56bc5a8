//! Integration tests of `end-to-end`. They share one binary, because each binary is linked separately.

mod activity;
mod admission;
mod backup;
mod cli;
mod clients;
mod cloud;
mod console;
mod control_plane;
mod custom_resources;
mod density;
mod durability;
mod fail_static;
mod faults;
mod join;
mod lifecycle;
mod node;
mod replicas;
mod rest_api;
mod store;
mod streams;
mod telemetry;
mod terraform;
mod transcripts;
mod up;
mod upgrade;
