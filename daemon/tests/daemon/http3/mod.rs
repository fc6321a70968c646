//! HTTP/3 over loopback: our server against the client of h3 over h3-quinn, which shares no code with it, and against bytes that nobody should send.
#![allow(clippy::unwrap_used)]

mod client;
mod ending;
mod hostile;
mod limits;
mod requests;
mod server;
mod sites;
