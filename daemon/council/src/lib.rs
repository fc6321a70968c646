//! The council: the Raft group that orders changes to the members, the cluster file and the placement.
//!
//! ```text
//!   operator, joining daemon, mover                    other members' councils
//!        | Command                                            ^ request / response (Wire)
//!        v                                                    v
//!   propose --> leader --> log (openraft, redb) --> majority --> apply --> ClusterState (ArcSwap) --> local readers
//!                 ^                                                             |
//!                 +---- driver: voters, placement epochs <----------------------+
//!                 +---- election: heartbeats, pre-vote, elections (seeded)
//! ```
//!
//! The input is a [`Command`], proposed locally or forwarded by another member. The leader commits it to a Raft log. Up to five members
//! in distinct regions are voters, and the rest are learners. The output is the next [`ClusterState`], which is the same on every member.
//! Reads and writes of data do not go through the log, so they continue while there is no leader. Only changes to the cluster pause.
//!
//! Rules that this crate enforces (see `docs/rules.md`):
//! - **M1, Q15**: a member's identity is its node id and store id together. A join is rejected if another store has the node id, the
//!   incarnation is older, or the store was removed ([`ClusterState`]).
//! - **M2**: messages from a removed member are rejected ([`Council::handle`], [`ClusterState::is_removed`]).
//! - **E7**: a member that is unreachable for [`CouncilOptions::away_max`] is *retired*. Its store is rejected permanently, but its
//!   node may join with an empty one. Members are retired one at a time, only while a majority is alive, and never if no live member has
//!   their data. A node that an operator removes is rejected regardless of its store.
//! - **Q4, Q15**: the state records since which epoch each strong replica has continuously been in its slot's replica sets, and with
//!   which store ([`ClusterState::strong_joined`], [`ClusterState::strong_store`]).
//! - **P2**: tables are replicated through the log, never recomputed. Their digests are checked when an epoch begins ([`Tables`]).
//! - **P3**: tables follow the measured round trips, but only a change that lasts five minutes moves data ([`NextTables`]).
//! - **Q14**: a member cannot leave if a strong replica set needs it for a majority. An operator may give up members that are
//!   permanently lost ([`Command::GiveUp`]). If the council itself has lost its majority, the survivors bootstrap a new one
//!   ([`Recovery`]).
//! - A proposal that is retried with its [`RequestId`] is applied once. [`ProposeError`] distinguishes *not applied* from *outcome
//!   unknown*.
//!
//! All dependencies are injected: the database (a file or a simulated disk), the [`Wire`], the seed and the [`Observations`]. Time comes
//! from tokio, so a simulation can control it. On a single thread, the same seed gives the same history.

mod absence;
mod command;
mod compaction;
mod council;
mod driver;
mod election;
mod epochs;
mod incoming_snapshot;
mod journal;
mod log_entry;
mod long_work;
mod message;
mod meters;
mod network;
mod options;
#[cfg(test)]
mod pinned;
mod propose;
mod raft;
mod recover;
mod state;
mod storage;
mod strong;
mod tables;
mod voters;

pub use command::{Command, CouncilId, Member, Outcome, Proposal, Refusal, RequestId, SlotClass, Tables};
pub use council::{Applied, BootstrapError, Council, CouncilStatus, JoinError, ProposeError, Role, StartError};
pub use journal::JournalError;
pub use long_work::run_long;
pub use meters::describe;
pub use network::{Wire, WireError};
pub use options::{CouncilOptions, NoObservations, Observations, OnFatal, Timers};
pub use recover::{RecoverError, Recovery, follow};
pub use state::{ANSWERS_MAX, ClusterFile, ClusterState, FILE_BYTES_MAX, Retired};
pub use tables::NextTables;
pub use voters::{Hints, VOTERS_MAX, choose};
