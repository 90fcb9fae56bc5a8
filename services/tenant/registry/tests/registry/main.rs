//! The registry over an in-memory group: one binary, a file for each part of its behaviour.

mod admission;
mod crud;
mod custom;
mod dual_stack;
mod extension;
mod pods;
mod reads;
mod recorded;
mod rules;
mod services;
mod sizes;
mod support;
mod witness;
mod words;
