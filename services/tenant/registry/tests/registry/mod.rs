//! Integration tests of the registry on an in-memory Raft group, with one module per area.

mod admission;
mod admission_inputs;
mod claims;
mod crud;
mod custom;
mod dual_stack;
mod extension;
mod go_forms;
mod held_work;
mod leases;
mod messages;
mod pods;
mod reads;
mod recorded;
mod rules;
mod services;
mod sizes;
mod support;
