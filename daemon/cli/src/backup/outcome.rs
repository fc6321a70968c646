//! The results of a restore, and their output: the preview before a `--replace`, and the final report.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use isochrone_ident::{Kind, Namespace};
use isochrone_node::backup::EntryPlace;
use serde::Serialize;

use crate::failure::CommandFailure;
use crate::output::{print_notice, table};

/// How many deleted keys, and how many overwritten keys, are listed for each namespace.
const LISTED_KEYS_MAX: usize = 20;
const REPLY_BYTES_MAX: u64 = 256;

/// Key counts by comparison result, and the number of keys written.
#[derive(Default, Serialize)]
pub(super) struct RestoreCounts {
    pub(super) same: u64,
    pub(super) missing: u64,
    pub(super) different: u64,
    pub(super) extra: u64,
    pub(super) written: u64,
}

/// A count of keys, and the names of the first few.
#[derive(Default, Serialize)]
pub(super) struct KeyExamples {
    pub(super) count: u64,
    keys: Vec<String>,
}

impl KeyExamples {
    pub(super) fn add(&mut self, ns: &Namespace, EntryPlace { kind, key, .. }: &EntryPlace) {
        self.count += 1;
        if self.keys.len() < LISTED_KEYS_MAX {
            self.keys.push(if *kind == Kind::Value { format!("{ns}/{key}") } else { format!("{ns}/{key} ({kind})") });
        }
    }

    fn lines(&self, verb: &str) -> impl Iterator<Item = String> {
        let more = self.count - self.keys.len() as u64;
        self.keys.iter().cloned().chain((more > 0).then(|| format!("{more} more"))).map(move |key| format!("{verb} {key}\n"))
    }
}

/// The outcome in one namespace.
#[derive(Default, Serialize)]
pub(super) struct NamespaceOutcome {
    #[serde(skip)]
    pub(super) counts: RestoreCounts,
    pub(super) deleted: KeyExamples,
    pub(super) overwritten: KeyExamples,
    /// Keys that a lost block may have changed. See `--skip-damaged`.
    pub(super) uncertain: KeyExamples,
}

/// The outcome in each namespace.
pub(super) type RestoreOutcome = BTreeMap<Namespace, NamespaceOutcome>;

/// Formats a table of the counts, followed by the keys that were, or would be, deleted and overwritten.
pub(super) fn text(outcome: &RestoreOutcome, is_dry_run: bool) -> String {
    let row = |(ns, NamespaceOutcome { counts, .. }): (&Namespace, &NamespaceOutcome)| {
        let numbers = [counts.same, counts.missing, counts.different, counts.extra, counts.written];
        std::iter::once(ns.to_string()).chain(numbers.map(|number| number.to_string())).collect()
    };
    let rows: Vec<_> = outcome.iter().map(row).collect();
    let mut text = table(&["namespace", "same", "missing", "different", "extra", "written"], &rows);
    let (deleted, overwritten) = if is_dry_run { ("would delete", "would overwrite") } else { ("deleted", "overwrote") };
    text.extend(outcome.values().flat_map(|namespace| namespace.deleted.lines(deleted)));
    text.extend(outcome.values().flat_map(|namespace| namespace.overwritten.lines(overwritten)));
    text.extend(outcome.values().flat_map(|namespace| namespace.uncertain.lines("uncertain:")));
    text
}

/// Shows what a `--replace` would destroy, if anything, and continues only if the operator types `yes`.
pub(super) fn confirm(heading: &str, preview: &RestoreOutcome) -> Result<(), CommandFailure> {
    let deleted: u64 = preview.values().map(|namespace| namespace.deleted.count).sum();
    let overwritten: u64 = preview.values().map(|namespace| namespace.overwritten.count).sum();
    if deleted + overwritten == 0 {
        return Ok(());
    }
    let table = text(preview, true);
    print_notice(&format!(
        "{heading}\n{table}This deletes {deleted} keys and overwrites {overwritten}. It cannot be undone. Type yes to continue:"
    ));
    let mut reply = String::new();
    if io::stdin().lock().take(REPLY_BYTES_MAX).read_line(&mut reply).is_ok() && reply.trim() == "yes" {
        return Ok(());
    }
    Err(CommandFailure::failed("nothing was restored", "it was not confirmed").advise("--yes skips the question."))
}
