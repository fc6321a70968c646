//! Isochrone's benchmarks. Each starts real processes of the built binary, and of the servers that it is compared with.
//!
//! ```text
//! cargo build --release -p isochrone -p benches
//! target/release/bench report
//! ```
//!
//! [`report`] runs most of them, and writes the manual's figures. It is the only one whose exit code shows a failure. The others print a
//! Markdown table. Each module's documentation says what it measures and how: [`deployed`], [`steady`], [`redis`], [`proxy`], [`visible`],
//! [`wan`], [`strong`], [`transfers`], [`idle`], [`placement`], [`cache_aside`], [`read_leases`].
//!
//! Processes are stopped and files are removed even after an error, a panic, Ctrl-C or SIGTERM. After SIGKILL the processes are stopped,
//! but the directories remain.
//!
//! The load generator and the servers share the machine, so a rate applies to all of them together. Missing programs are installed:
//! Valkey from conda-forge, and the others from Debian.

pub mod admin;
pub mod bare;
pub mod cache_aside;
pub mod cluster;
mod conda;
pub mod debian;
pub mod delay_proxy;
pub mod deployed;
pub mod etcd;
mod fleet;
pub mod flood;
pub mod grpc;
pub mod http_client;
pub mod idle;
pub mod latency;
mod measurements;
pub mod memcached;
pub mod pace;
pub mod placement;
pub mod process;
pub mod proxy;
pub mod rates;
pub mod read_leases;
pub mod redis;
mod redis_client;
mod redis_load;
pub mod report;
pub mod resp;
mod servers;
pub mod setup;
pub mod single;
pub mod steady;
pub mod strong;
pub mod table;
pub mod transfers;
mod valkey;
pub mod visible;
pub mod wan;
mod watchdog;
pub mod zipf;

/// The reason why a benchmark could not run. A missed target is not a failure.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
