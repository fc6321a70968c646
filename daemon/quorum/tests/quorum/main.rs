//! Integration tests of the quorum protocol: seeded histories, model checks and procedures.

mod checker;
mod model;
mod procedures;
mod support;
mod tables;
