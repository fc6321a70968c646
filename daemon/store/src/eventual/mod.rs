//! The store for eventual keys, the operation log and the node's own metadata. The crate documentation has an overview.

pub(crate) mod anti_entropy;
mod bulk_write;
pub(crate) mod cache;
pub(crate) mod cached_read;
pub(crate) mod cached_write;
pub(crate) mod collections;
mod committer;
pub(crate) mod digests;
pub(crate) mod engine;
pub(crate) mod frames;
pub(crate) mod job;
pub(crate) mod layers;
pub(crate) mod listing;
pub(crate) mod lookup;
pub(crate) mod losses;
pub(crate) mod memory;
pub(crate) mod meters;
pub(crate) mod parts;
pub(crate) mod scans;
pub(crate) mod shared;
pub(crate) mod stats;
pub(crate) mod store;
pub(crate) mod tables;
pub(crate) mod work;
pub(crate) mod write_set;
