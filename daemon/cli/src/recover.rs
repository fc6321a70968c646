//! `isochrone council recover`: rebuilds the council after a majority of its voters is permanently lost.
//!
//! ```text
//!   survivor with the latest entry:  council.redb --inspect--> what may be lost --confirm--> new council + recovery file
//!   every other survivor:            council.redb + recovery file (--follow) ---------------> new council
//! ```

use std::collections::BTreeMap;
use std::io::{BufRead, IsTerminal};
use std::path::{Path, PathBuf};

use isochrone_council::{ClusterState, Recovery, follow};
use isochrone_gossip::PeerIdentity;
use isochrone_ident::NodeId;
use isochrone_server::process::load_settings;
use redb::Database;
use serde_json::{Value, json};

use super::args::{OutputFormat, RecoverArgs};
use super::config::{environment, invalid};
use super::failure::CommandFailure;
use super::output::{cell, line, show};
use super::wall_now;

/// The stopped daemon whose council is recovered.
struct StoppedDaemon {
    journal: PathBuf,
    data_dir: PathBuf,
    node: NodeId,
    initial_state: ClusterState,
}

impl StoppedDaemon {
    fn of(args: &RecoverArgs) -> Result<Self, CommandFailure> {
        let loaded = load_settings(Some(&args.config), environment(), &args.settings).map_err(|problems| invalid(&problems))?;
        let settings = loaded.settings;
        let files = settings.peer.identity().ok_or_else(|| {
            CommandFailure::failed("cannot determine the daemon's identity", "peer.ca, peer.cert and peer.key are not set")
                .advise("Use the node file that the daemon runs with.")
        })?;
        let node = node_of(&files.cert)?;
        let data_dir = settings.node.data_dir;
        Ok(Self { journal: data_dir.join("council.redb"), data_dir, node, initial_state: ClusterState::new(settings.node.cluster) })
    }

    /// Opens the Raft log. Fails while the daemon runs, because it holds the lock.
    fn open(&self) -> Result<Database, CommandFailure> {
        Database::open(&self.journal).map_err(|error| {
            CommandFailure::failed(format!("cannot open {}", self.journal.display()), error.to_string())
                .advise("Stop the daemon first. The council can only be recovered offline.")
        })
    }

    /// Makes a synced backup copy of the Raft log next to it. An existing copy is older, and is kept.
    fn back_up_journal(&self) -> Result<PathBuf, CommandFailure> {
        let journal_backup = self.journal.with_extension("before-recovery");
        let copy = || {
            if !journal_backup.exists() {
                let new = journal_backup.with_extension("copying");
                std::fs::copy(&self.journal, &new)?;
                std::fs::File::open(&new)?.sync_all()?;
                std::fs::rename(&new, &journal_backup)?;
            }
            std::fs::File::open(&self.data_dir)?.sync_all()
        };
        copy().map_err(|error| CommandFailure::file("write", &journal_backup, &error))?;
        Ok(journal_backup)
    }
}

fn node_of(certificate: &Path) -> Result<NodeId, CommandFailure> {
    let bytes = std::fs::read(certificate).map_err(|error| CommandFailure::file("read", certificate, &error))?;
    let unusable = |why: String| CommandFailure::failed(format!("peer.cert {} cannot be used", certificate.display()), why);
    let chain = isochrone_pem::certificates(&bytes).map_err(|fault| unusable(fault.to_string()))?;
    PeerIdentity::of_certificate(&chain[0]).map(|identity| identity.node).map_err(|e| unusable(e.to_string()))
}

fn recovery_failure(error: impl std::fmt::Display) -> CommandFailure {
    CommandFailure::failed("cannot recover the council", error.to_string())
}

/// `isochrone council recover`.
///
/// # Errors
/// If recovery is impossible or unnecessary, or the operator does not confirm. Nothing is changed then.
pub(crate) fn recover(args: &RecoverArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let stopped = StoppedDaemon::of(args)?;
    match &args.follow {
        Some(file) => follow_recovery(&stopped, file, format),
        None => begin(&stopped, args, format),
    }
}

fn follow_recovery(stopped: &StoppedDaemon, file: &Path, format: OutputFormat) -> Result<(), CommandFailure> {
    let bytes = std::fs::read(file).map_err(|error| CommandFailure::file("read", file, &error))?;
    drop(stopped.open()?); // checks that no daemon has it open, so that it is safe to copy
    let journal_backup = stopped.back_up_journal()?;
    let council = follow(stopped.open()?, stopped.initial_state.clone(), stopped.node, &bytes).map_err(recovery_failure)?;
    let text = format!(
        "{} has joined the new council. The old Raft log is saved as {}. Start the daemon.",
        stopped.node,
        journal_backup.display()
    );
    show(format, &json!({"node": stopped.node.to_string(), "council": format!("{:016x}", council.0), "kept": journal_backup}), |_| text)?;
    Ok(())
}

fn begin(stopped: &StoppedDaemon, args: &RecoverArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let lost = args.lost.iter().copied().collect();
    let recovery =
        Recovery::look(stopped.open()?, stopped.initial_state.clone(), stopped.node, &lost, wall_now().0).map_err(recovery_failure)?;
    let report = report(&recovery);
    if args.dry_run {
        show(format, &report, report_text)?;
        return Ok(());
    }
    if !args.yes {
        confirm(&report_text(&report))?;
    }
    let journal_backup = stopped.back_up_journal()?;
    let file = args.file.clone().unwrap_or_else(|| stopped.data_dir.join("council-recovery"));
    let bytes = recovery.file().map_err(recovery_failure)?;
    std::fs::write(&file, bytes).map_err(|error| CommandFailure::file("write", &file, &error))?;
    recovery.begin(stopped.open()?).map_err(recovery_failure)?;
    let mut done = report;
    (done["file"], done["kept"]) = (json!(file), json!(journal_backup));
    show(format, &done, done_text)?;
    Ok(())
}

fn report(recovery: &Recovery) -> Value {
    let ids = |members: &[isochrone_council::Member]| {
        let id = |m: &isochrone_council::Member| json!({"node": m.node.to_string(), "region": m.region.to_string(), "address": m.address});
        members.iter().map(id).collect::<Vec<_>>()
    };
    let mut sets: BTreeMap<&str, usize> = BTreeMap::from([("may_lose", 0), ("lost", 0), ("nothing_lost", 0)]);
    for cut in &recovery.cuts {
        let kind = if cut.loses_nothing() {
            "nothing_lost"
        } else if cut.left == 0 {
            "lost"
        } else {
            "may_lose"
        };
        *sets.entry(kind).or_default() += 1;
    }
    json!({
        "old_council": format!("{:016x}", recovery.old.0), "new_council": format!("{:016x}", recovery.new.0),
        "last_entry": recovery.last_index, "last_election": recovery.last_term,
        "lost": ids(&recovery.lost), "left": ids(&recovery.left),
        "strong_sets": sets, "eventual_slots_lost": recovery.eventual_lost.len(),
    })
}

/// Describes what the recovery may lose, for the operator to confirm.
fn report_text(report: &Value) -> String {
    let members = |members: &Value| {
        let line = |m: &Value| format!("  {}  {}  {}\n", cell(&m["node"]), cell(&m["region"]), cell(&m["address"]));
        members.as_array().into_iter().flatten().map(line).collect::<String>()
    };
    let sets = &report["strong_sets"];
    format!(
        "You declared these members permanently lost. They must never run again, or they will form a separate cluster, and both \
         clusters will accept writes.\n{}\
         Survivors, to be started once each has applied the recovery (--follow):\n{}\
         What may be lost:\n  \
         cluster changes after entry {} of election {}. Recover on the survivor with the highest election, and among those the highest \
         entry: compare --dry-run on each.\n  \
         strong keys: {} replica sets lose their majority and continue from the survivors' data. An acknowledged write is lost if only \
         the lost members had it, and an unacknowledged write may take effect.\n  \
         strong keys: {} replica sets are lost entirely and restart empty. {} lose their majority, but no write.\n  \
         eventual keys: {} slots have no surviving replica. All other slots lose the writes that had not reached a survivor.\n",
        members(&report["lost"]),
        members(&report["left"]),
        cell(&report["last_entry"]),
        cell(&report["last_election"]),
        cell(&sets["may_lose"]),
        cell(&sets["lost"]),
        cell(&sets["nothing_lost"]),
        cell(&report["eventual_slots_lost"]),
    )
}

fn done_text(done: &Value) -> String {
    format!(
        "The new council {} was created on this daemon. The old Raft log is saved as {}.\n\
         Copy {} to every other survivor, run `isochrone council recover --follow` with it there, and then start them all.\n",
        cell(&done["new_council"]),
        cell(&done["kept"]),
        cell(&done["file"]),
    )
}

/// Prints `prompt`, and succeeds only if the operator types `yes`.
///
/// # Errors
/// If they type anything else, or stdin is not a terminal.
pub(super) fn confirm(prompt: &str) -> Result<(), CommandFailure> {
    let stdin = std::io::stdin();
    let declined = |why: &str| CommandFailure::failed("nothing was changed", why).advise("Pass --yes to skip the confirmation.");
    line(prompt)?;
    if !stdin.is_terminal() {
        return Err(declined("this cannot be undone, and there is no terminal to confirm it on"));
    }
    line("This cannot be undone. Type yes to continue:")?;
    let mut reply = String::new();
    stdin.lock().read_line(&mut reply)?;
    if reply.trim() == "yes" { Ok(()) } else { Err(declined("not confirmed")) }
}
