//! The commands that clients were refused. Each is counted, logged once, and listed by `isochrone doctor` (R11).

use std::collections::BTreeMap;
use std::sync::Mutex;

use isochrone_ident::lock;
use isochrone_redis::Reply;
use serde::{Deserialize, Serialize};

const COMMANDS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 32;
const ERROR_CHARS_MAX: usize = 400;
/// The metric's label for a name that Redis 7.0 does not have either. It also lists what does not look like a name.
const UNKNOWN: &str = "unknown";

/// A command that was refused.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RefusedCommand {
    /// In lower case. A subcommand follows after `|`.
    pub name: String,
    /// The calls since the daemon started.
    pub calls: u64,
    /// What the first call was told.
    pub error: String,
}

/// The refused commands of one daemon, by name and error prefix.
#[derive(Debug, Default)]
pub struct RefusedCommands(Mutex<BTreeMap<(String, String), RefusedCommand>>);

impl RefusedCommands {
    /// Records that a supported command has failed where Redis would have run it, and returns its reply.
    pub fn refuse(&self, command: &'static str, error: &str) -> Reply {
        self.record(command, command.to_owned(), error);
        Self::count(error)
    }

    /// Only counts an error that Redis has too, such as for a wrong password.
    pub fn count(error: &str) -> Reply {
        metrics::counter!("isochrone_redis_refusals_total", "prefix" => prefix_of(error)).increment(1);
        Reply::error(error)
    }

    /// Records a call of a command that only Redis has.
    pub fn unsupported(&self, command: &'static str, error: &str) {
        self.record_unsupported(command, command.to_owned(), error);
    }

    /// The same for a subcommand.
    pub fn unsupported_subcommand(&self, command: &'static str, subcommand: &[u8], error: &str) {
        self.record_unsupported(command, format!("{command}|{}", printable(subcommand)), error);
    }

    /// Records a call of any other name, such as a module's command.
    pub fn unknown(&self, name: &[u8]) {
        self.record_unsupported(UNKNOWN, printable(name), "ERR unknown command");
    }

    fn record_unsupported(&self, label: &'static str, name: String, error: &str) {
        metrics::counter!("isochrone_redis_unsupported_total", "command" => label).increment(1);
        self.record(label, name, error);
    }

    fn record(&self, label: &'static str, name: String, error: &str) {
        let mut key = (name, prefix_of(error));
        let mut commands = lock(&self.0);
        if commands.len() >= COMMANDS_MAX && !commands.contains_key(&key) {
            key.0 = label.to_owned();
        }
        let command = commands.entry(key).or_insert_with_key(|(name, _)| {
            let error: String = error.chars().filter(|character| !character.is_control()).take(ERROR_CHARS_MAX).collect();
            tracing::warn!(command = name, error, "refused a Redis command; further calls are only counted");
            RefusedCommand { name: name.clone(), calls: 0, error }
        });
        command.calls += 1;
    }

    /// All of them, by name.
    pub fn list(&self) -> Vec<RefusedCommand> {
        lock(&self.0).values().cloned().collect()
    }
}

fn prefix_of(error: &str) -> String {
    error.chars().take_while(char::is_ascii_uppercase).take(NAME_BYTES_MAX).collect()
}

/// A confused client can send its data, or a password, in place of a name.
fn printable(name: &[u8]) -> String {
    let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(|byte| byte.is_ascii_alphabetic() || b"._-".contains(byte));
    if is_name { String::from_utf8_lossy(name).to_lowercase() } else { UNKNOWN.to_owned() }
}
