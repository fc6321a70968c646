//! Full caches during an upgrade.

use super::client::{TokenRequest, look};
use crate::process::{Daemon, until};

/// The cache budget of the daemons that are rolled.
pub(super) const BUDGET: &str = "1MiB";
const FILLER_BYTES: usize = 20_000;
/// Twice the budget.
const FILLERS: usize = 100;
const KEYS: usize = 12;

fn path(kind: &str, number: usize) -> String {
    format!("/v1/kv/cache/{kind}-{number}")
}

/// The number of hot keys that the last daemon serves. No other daemon reads them.
pub(super) fn read_hot_keys(daemons: &[Daemon]) -> usize {
    (0..KEYS).filter(|number| look(daemons[daemons.len() - 1].http, &path("hot", *number)) == "hot").count()
}

pub(super) fn write_hot_keys(daemons: &[Daemon]) -> usize {
    for number in 0..KEYS {
        TokenRequest::new(format!("PUT {}", path("hot", number)), "hot").succeed(daemons[0].http);
    }
    until("the hot keys are replicated", || read_hot_keys(daemons) == KEYS);
    KEYS
}

/// Turns the caches over, and then replaces or deletes pages that all daemons keep reading. Each must serve the latest value or a miss.
pub(super) fn turn_over(daemons: &[Daemon], step: &str) {
    let at = |number: usize| daemons[number % daemons.len()].http;
    for number in 0..FILLERS {
        TokenRequest::new(format!("PUT {}", path(step, number)), "x".repeat(FILLER_BYTES)).succeed(at(number));
        drop(look(at(number / KEYS), &path("page", number % KEYS)));
        drop(look(at(daemons.len() - 1), &path("hot", number % KEYS)));
    }
    for number in 0..KEYS {
        let page = path("page", number);
        let is_deleted = (number + step.len()).is_multiple_of(4);
        let request =
            if is_deleted { TokenRequest::new(format!("DELETE {page}"), "") } else { TokenRequest::new(format!("PUT {page}"), step) };
        request.succeed(at(number));
        for daemon in daemons {
            until(&format!("{} serves no old value of {page}", daemon.http), || {
                let served = look(daemon.http, &page);
                served == step || served["status"] == 404
            });
        }
    }
}
