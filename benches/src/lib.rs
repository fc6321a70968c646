//! Isochrone's benchmarks. Each starts real processes of the built binary, drives them over HTTP, and prints a Markdown table.
//!
//! ```text
//!   bench WHAT ──starts──> isochrone dev: three daemons with real delays     isochrone serve: one daemon
//!      │                        ^                                                  ^
//!      │ pace: when each        │ HTTP/1.1 keep-alive connections, TCP_NODELAY     │
//!      │ request is due ──> HTTP┴──────────────────────────────────────────────────┘
//!      └──< latency: percentiles <── responses        table: results next to their targets
//! ```
//!
//! ```text
//! cargo build --release
//! cargo run --release -p benches --bin bench -- all
//! ```
//!
//! Each module's documentation says what it measures and how it is timed: [`ready`], [`import`], [`visible`], [`read`], [`kill`], [`heal`],
//! [`diverge`], [`copies`], [`sessions`], [`durable`], [`memory`], [`million`], [`wan`], [`locks`], [`strong`], [`gap`], [`contend`],
//! [`transfers`], [`replicate`], [`moving`], [`forget`], [`watch`], [`overload`], [`mix`], [`servers`], [`proxy`], [`apply`], [`idle`],
//! [`steady`], [`cache_aside`]. All have options for counts and durations, so short runs are possible (`--help`).
//!
//! [`report`] runs a selection of them, and writes the manual's figures. It is the only one whose exit code shows a failure.
//!
//! Processes are stopped and files are removed even after an error, a panic, Ctrl-C or SIGTERM. After SIGKILL the processes are stopped,
//! but the directories remain.
//!
//! The load generator and the daemons share the machine, so the results apply to both together. The generator is cheap: requests are
//! prebuilt, and each takes one write and usually one read, with no task and no allocation. It also reports its own scheduling delay.
//!
//! [`durable`], [`memory`], [`redis`] and [`steady`] compare the daemon with `redis-server`, [`strong`] with `etcd`, and [`servers`] with other
//! web servers and caches. Missing ones are installed from Debian packages. `--bin store` measures the store alone.

pub mod admin;
pub mod apply;
pub mod backup;
pub mod bare;
pub mod batch;
pub mod cache_aside;
pub mod cluster;
pub mod contend;
pub mod copies;
pub mod debian;
pub mod delay_proxy;
pub mod diverge;
pub mod durable;
pub mod etcd;
pub mod flood;
pub mod forget;
pub mod gap;
pub mod grpc;
pub mod heal;
pub mod http_client;
pub mod idle;
pub mod import;
pub mod kill;
pub mod latency;
pub mod listing;
pub mod locks;
mod measurements;
pub mod memcached;
pub mod memory;
pub mod million;
pub mod mix;
pub mod moving;
pub mod overload;
pub mod pace;
pub mod placement;
pub mod process;
pub mod proxy;
pub mod rates;
pub mod read;
pub mod ready;
pub mod redis;
mod redis_load;
pub mod replicate;
pub mod report;
pub mod resp;
pub mod servers;
pub mod sessions;
pub mod setup;
pub mod single;
pub mod steady;
pub mod strong;
pub mod table;
pub mod transfers;
pub mod tree;
pub mod visible;
pub mod wan;
pub mod watch;
mod watchdog;
pub mod zipf;

/// The reason why a benchmark could not run. A missed target is not a failure.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
