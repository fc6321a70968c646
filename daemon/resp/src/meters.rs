//! The listener's metrics.

use std::sync::OnceLock;

use isochrone_redis::Command;
use metrics::{Counter, counter, describe_counter};

use crate::catalog::SERVER_COMMANDS;

/// Describes this crate's metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_counter!("isochrone_redis_commands_total", "Redis commands received, by name");
    describe_counter!("isochrone_redis_unsupported_total", "Redis commands that are not supported, by name, or `unknown`");
    describe_counter!(
        "isochrone_redis_refusals_total",
        "Redis commands that failed for lack of rights, a quorum or capacity, by error prefix"
    );
    describe_counter!("isochrone_redis_disconnects_total", "Redis connections that the daemon closed, by reason");
}

/// A counter for each command, created on first use.
pub(crate) struct CommandMeters(Box<[OnceLock<Counter>]>);

impl CommandMeters {
    pub(crate) fn new() -> Self {
        Self((0..Command::all().len() + SERVER_COMMANDS.len()).map(|_| OnceLock::new()).collect())
    }

    /// `index` counts the data commands first, and then the server commands.
    pub(crate) fn count(&self, index: usize, name: &'static str) {
        self.0[index].get_or_init(|| counter!("isochrone_redis_commands_total", "command" => name)).increment(1);
    }
}

pub(crate) fn count_unsupported(name: &'static str) {
    counter!("isochrone_redis_unsupported_total", "command" => name).increment(1);
}

pub(crate) fn count_refusal(prefix: &str) {
    counter!("isochrone_redis_refusals_total", "prefix" => prefix.to_owned()).increment(1);
}

pub(crate) fn count_disconnect(reason: &'static str) {
    counter!("isochrone_redis_disconnects_total", "reason" => reason).increment(1);
}
