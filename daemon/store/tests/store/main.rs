//! Integration tests of the eventual and the strong store.

mod digests;
mod power_loss;
mod store;
mod strong;
mod strong_model;
mod strong_power_loss;
mod strong_support;
mod support;
mod typed;
mod write_back;
