//! Tests of whole clusters, in the simulator and as real processes.

mod apply;
mod audit;
mod backup;
mod bad_disks;
mod bad_peers;
mod bootstrap;
mod cache_aside;
mod copies;
mod failures;
mod http3;
mod locks;
mod partition;
mod proxy;
mod read_leases;
mod removal;
mod repair;
mod sagas;
mod sessions;
mod simulation;
mod start_over;
mod tls;
mod upgrade;
mod watch;
mod write_paths;
