//! End-to-end tests with real connections to the proxy's listener and a scripted origin. Most cases are bugs published for other caches.

#![allow(clippy::unwrap_used)]

mod bad_input;
mod exchanges;
mod fills;
mod private_pages;
mod purges;
mod ranges;
mod restarts;
mod rules;
mod stale_pages;
mod streams;
mod upstreams;
mod variants;
mod whole_bodies;
