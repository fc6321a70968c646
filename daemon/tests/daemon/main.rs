//! Integration tests of the `isochrone` binary and its HTTP/3 listener.

mod backups;
mod dev;
mod http3;
mod lock;
mod operators;
mod setup;
