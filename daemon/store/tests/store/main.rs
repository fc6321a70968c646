//! Integration tests of the eventual and the strong store.

mod cache;
mod cache_files;
mod cache_replica;
mod collections;
mod digests;
mod direct_writes;
mod journals;
mod lookups;
mod migration;
mod parts;
mod power_loss;
mod store;
mod strong;
mod strong_model;
mod strong_power_loss;
mod strong_support;
mod support;
mod touches;
mod typed;
