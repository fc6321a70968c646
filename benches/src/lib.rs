//! Isochrone's benchmarks: real processes of the built binary, driven over HTTP from this process, a Markdown table each.
//!
//! ```text
//!   bench WHAT ──starts──> isochrone dev: three daemons with real delays     isochrone serve: one daemon
//!      │                        ^                                                  ^
//!      │ pace: when each        │ HTTP/1.1 on kept connections, TCP_NODELAY        │
//!      │ request is due ──> wire┴──────────────────────────────────────────────────┘
//!      └──< latency: percentiles <── answers          table: the target beside what was seen
//! ```
//!
//! ```text
//! cargo build --release
//! cargo run --release -p benches --bin bench -- all
//! ```
//!
//! What is measured, and from where to where the time counts, is said at the top of each module: [`ready`], [`import`], [`visible`],
//! [`read`], [`kill`], [`heal`], [`diverge`], [`copies`], [`sessions`], [`durable`], [`memory`], [`million`],
//! [`wan`], [`locks`], [`strong`], [`gap`], [`contend`], [`moving`], [`forget`], [`watch`], [`overload`],
//! [`mix`], [`servers`], [`proxy`]. All have bounds on count and time, so that a short run is possible (`--help`). The exit code is 0
//! whatever the figures are: a benchmark tells, a test judges. What was started is ended and what was written is removed also after an
//! error, a panic, Ctrl-C or SIGTERM; after SIGKILL the processes end and folders stay.
//!
//! Load generator and daemons share the machine, so figures hold for both together. The generator is made cheap (requests built beforehand, one
//! write and mostly one read a request, no task, no allocation), and says how late it was itself.
//! [`durable`] and [`memory`] run a `redis-server` beside the daemon, [`strong`] an `etcd`, and [`servers`] whatever else serves or keeps as it
//! does; Debian's packages are installed where there are none.
//! The store alone is measured by `--bin store`.

pub mod admin;
pub mod backup;
pub mod bare;
pub mod batch;
pub mod cluster;
pub mod contend;
pub mod copies;
pub mod debian;
pub mod diverge;
pub mod durable;
pub mod etcd;
pub mod flood;
pub mod forget;
pub mod gap;
pub mod grpc;
pub mod heal;
pub mod import;
pub mod kill;
pub mod latency;
pub mod listing;
pub mod locks;
pub mod memcached;
pub mod memory;
pub mod million;
pub mod mix;
pub mod moving;
pub mod overload;
pub mod pace;
pub mod process;
pub mod proxy;
pub mod rates;
pub mod read;
pub mod ready;
pub mod resp;
pub mod servers;
pub mod sessions;
pub mod setup;
pub mod single;
pub mod strong;
pub mod table;
pub mod tree;
pub mod visible;
pub mod wan;
pub mod watch;
mod watchdog;
pub mod wire;
pub mod zipf;

/// Why a benchmark could not be run. Missed targets are no failures.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
