//! The rules of HTTP caching as tables of cases, a group for each section of the standards, and as properties.
#![allow(clippy::unwrap_used)] // in a test a panic is the message

mod accidents;
mod conditions;
mod control;
mod messages;
mod parts;
mod properties;
mod ranges;
mod reuse;
mod sharing;
mod speed;
mod storing;
mod validation;
mod variants;
