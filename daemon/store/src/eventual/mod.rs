//! The store of eventual keys, of the operation log and of the node's own facts. The crate's documentation has its picture.

pub(crate) mod committer;
pub(crate) mod compare;
pub(crate) mod digests;
pub(crate) mod engine;
pub(crate) mod frames;
pub(crate) mod job;
pub(crate) mod layers;
pub(crate) mod memory;
pub(crate) mod meters;
pub(crate) mod pages;
pub(crate) mod patch;
pub(crate) mod shared;
pub(crate) mod store;
pub(crate) mod tables;
mod take_over;
pub(crate) mod words;
pub(crate) mod work;
pub(crate) mod write_back;
