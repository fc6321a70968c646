//! HTTP/3 over loopback: our server against the h3 client over h3-quinn, which shares no code with it, and against malformed input.
#![allow(clippy::unwrap_used)]

pub(crate) mod client;
mod hostile;
mod limits;
mod requests;
mod server;
mod shutdown;
mod sites;
