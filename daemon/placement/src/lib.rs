//! Data placement: which slot a key belongs to, which nodes replicate that slot, and how slots move when the cluster changes.
//!
//! ```text
//!   namespace, key --slot_of--> slot ------------------+
//!                                                      v                  read_set(slot)
//!   candidates ----+                            +-------------+           write_sets(slot)
//!   round trips ---+--TableInputs--> SlotTable  | Placement   | --------> phase(slot)
//!   current table -+                    |       |  eventual   |
//!                                       |       |  strong     | <-- begin(table), complete(slots)
//!                                       |       +-------------+     as the council orders them
//!                                       +--plan--> what would move, before it does
//! ```
//!
//! The inputs are the candidate nodes, the distances between regions and the council's decisions. The outputs are tables, phases and plans.
//! This crate has no clock, randomness or I/O. Data from a peer or a disk is validated when it is decoded, so every table is valid and no
//! lookup can fail.
//!
//! # Rules
//!
//! **P1.** A key's slot is XXH3-64 of the namespace, a zero byte and the key, modulo 4,096 ([`slot_of`]). This is part of the format.
//!
//! **P2.** A table assigns each slot an ordered replica set by weighted rendezvous hashing ([`TableInputs`]). Each node has a score for each
//! slot, and the best score wins. The score comes from a fixed hash and the node's weight, which is its capacity.
//! The score of a region or zone is that of its best node.
//!
//! Negated scores are arrival times of Poisson processes, so a group's first arrival has the sum of the group's rates. A region therefore
//! wins in proportion to the total weight of its nodes, then a zone within it, then a node within that, exactly as if each level drew
//! separately. Yet losing a node affects only the slots that it won.
//!
//! Replicas are *spread* over distinct regions while there are enough, then over distinct zones, then over distinct nodes, as evenly as the
//! sizes of the regions and zones allow.
//!
//! Each node is capped at 1.25 times its fair share, rounded up. Slots are filled in order, and a node at its cap is skipped. The fair
//! share is what the weights give under the spread constraint. Spread has priority over the cap: if only full nodes can keep the spread,
//! the best of them gets the replica.
//!
//! The logarithm in a score may differ between platforms in its last bit. So the council stores the table, nodes compare its
//! [`SlotTable::digest`], and no node prefers a table that it computed itself.
//!
//! **P3.** With more regions than replicas, each slot chooses among the regions at the top of its ranking. The choice minimises the mean
//! round trip from all regions to the nearest replica ([`Goal::FirstRead`]), and keeps each region within a tenth of its fair share. Every
//! slot has a replica on each continent that has a third of the regions. Both take priority over the ranking, and the second over the cap.
//!
//! **P4.** A lookup is a hash and an index, with no allocation or lock ([`ClassPlacement::read_set`]).
//!
//! **P5.** The slots, keys and bytes that a change would move are known for each node in advance ([`plan`]).
//!
//! **P6.** Strong slots minimise the round trip to the nearest majority instead ([`Goal::Majority`]). A remote region may get as little as
//! half its share. A strong set has an odd number of nodes, except in a cluster of two ([`strong_width`]).
//!
//! **P7.** A new table starts from the current one. A removal moves exactly the replicas of the removed nodes ([`TableInputs::repaired`]).
//! A new node takes slots from the others of its region. If its region's share grows, other regions exchange slots too, to keep their
//! latency ([`TableInputs::rebalanced`]): on nine regions, up to 1.6 times a node's share of the eventual slots moves, and up to three
//! times of the strong ones. Changed round trips move nothing unless the gain is worth it ([`TableInputs::improved`]).
//!
//! A node's load varies by about the square root of its number of slots. With 60 nodes and width 3 (205 slots each), the cap is three to
//! four standard deviations away and rarely reached. With 1,000 nodes (12 each), it is one standard deviation away. A slot that finds a
//! node full goes to the next node, so a change then moves up to a quarter more.
//!
//! **P8.** An eventual namespace with a [`Policy`] has the table of that policy ([`PolicyTables`]). One that follows its [`Demand`] has no
//! rule for continents and no load cap, apart from the space in each region.
//!
//! **P9.** A strong namespace with a policy has a table of its own from the next epoch on ([`StrongTables`]).
//!
//! # Phases
//!
//! All slots of a class are STABLE in epoch e until the council begins the next epoch. Each slot whose replica set changes then becomes
//! JOINT(e, e+1): reads go to the old set R_e, and writes to both R_e and R_{e+1}, until the council records that the slot has moved. When
//! all slots have moved, the class is STABLE in e+1. A slot never has more than two active sets. An epoch that moves nothing completes
//! immediately.
//!
//! [`Joins`] records since which epoch each replica has continuously been in its slot's sets. [`ClassPlacement::without`] computes the
//! placement that remains after nodes are permanently lost.

mod candidate;
mod compute;
mod continents;
mod epoch;
mod joins;
mod latency;
mod plan;
mod policy;
mod policy_tables;
mod quorum;
mod recovery;
mod region_choice;
pub mod sample_regions;
mod score;
mod share;
mod slot;
mod spread;
mod strong_tables;
mod table;
mod topology;
mod weight_tracker;
mod weights;

pub use candidate::{Candidate, Capacity, InvalidCapacity};
pub use compute::{Class, TableInputs, compute};
pub use epoch::{BeginError, ClassPlacement, InvalidClass, Phase, Placement};
pub use joins::Joins;
pub use latency::{ExpectedLatency, Goal, expected_latencies};
pub use plan::{Amount, NodeChange, Plan, plan};
pub use policy::{Demand, Policy, UnmetPolicy};
pub use policy_tables::{POLICIES_MAX, POLICY_REPLICAS_MAX, PolicyAssignments, PolicyGroup, PolicyTables};
pub use quorum::strong_width;
pub use recovery::Cut;
pub use slot::{InvalidSlotSet, SlotSet, slot_of};
pub use strong_tables::{STRONG_POLICIES_MAX, StrongTable, StrongTables};
pub use table::{InvalidTable, MEMBERS_MAX, POLICY_WIDTH_MAX, Replicas, SlotTable, WIDTH_MAX};
pub use weight_tracker::{WeightOptions, WeightTracker};
pub use weights::{InvalidStep, RegionWeights, RoundTrips, WeightStep};
