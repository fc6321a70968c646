//! Tests of whole clusters, in the simulator and as real processes.

mod apply;
mod backup;
mod bad_disks;
mod bad_peers;
mod copies;
mod cut_off;
mod failures;
mod founding;
mod http3;
mod locks;
mod proxy;
mod removal;
mod repair;
mod sagas;
mod sessions;
mod simulation;
mod start_over;
mod upgrade;
mod watch;
mod ways;
