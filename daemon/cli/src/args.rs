//! The clap definitions of the commands and their flags. Larger commands, such as `lock`, keep their flags in their own folders.
//!
//! Help, completions and man pages are generated from these doc comments, so users read them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use isochrone_ident::{Namespace, NodeId, Region};

use super::address::{KeyAddress, KeyAddressParser};
use super::bearer::BearerSource;
use super::lock::LockArgs;
use super::node_id_prefix::NodeIdPrefix;
use super::sites::{ProxyArgs, PurgeArgs, TailArgs, WarmArgs, WhyArgs};
use super::transfer::{ForeignArgs, SyncArgs};
use super::units;

/// The footer of the top-level help.
const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the request was rejected or the command failed (see the error message)
  2  invalid command line
  3  the key, node or file does not exist
  4  the daemon is unreachable
  5  nothing was applied (503): safe to retry
  6  the outcome is unknown (504): retry with the same --idempotency-key
  7  partial success: some items failed or differ, or the command was interrupted (see the summary)
  8  serve: the daemon was offline for too long or was rolled back; restart it to rejoin with an empty store";

static VERSION: LazyLock<String> = LazyLock::new(|| format!("{} ({})", env!("CARGO_PKG_VERSION"), isochrone_node::build_commit()));

/// A geo-distributed edge cache and caching reverse proxy. Data lives near its clients, and every response reports how stale it may be.
#[derive(Debug, Parser)]
#[command(name = "isochrone", version = VERSION.as_str(), after_help = EXIT_CODES, max_term_width = 110, propagate_version = true)]
pub(crate) struct CommandLine {
    /// Output format for results on stdout. Errors go to stderr in the same format.
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Text, env = "ISOCHRONE_OUTPUT")]
    pub(crate) output: OutputFormat,
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text.
    Text,
    /// One JSON value, or NDJSON for a stream of results.
    Json,
}

/// The name of the hidden subcommand that `lock` starts as its watchdog.
pub(crate) const WATCHDOG: &str = "lock-watchdog";
/// The name of the hidden subcommand through which `lock` starts its command.
pub(crate) const LAUNCHER: &str = "lock-launcher";

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Run a local multi-region cluster with simulated latency.
    Dev(DevArgs),
    /// Set up the first machine of a new cluster.
    ///
    /// Prints the `join` command for the other machines.
    Init(super::setup::InitArgs),
    /// Add this machine to a cluster.
    ///
    /// Takes the token that `init` or `join-token create` printed.
    Join(super::setup::JoinArgs),
    /// Create or revoke the token that lets machines join.
    #[command(subcommand)]
    JoinToken(super::setup::JoinTokenCommand),
    /// List or revoke the tokens that only one machine accepts.
    #[command(subcommand)]
    MachineToken(super::setup::MachineTokenCommand),
    /// Run one daemon.
    Serve(ServeArgs),
    /// Replace this machine's daemon without closing its ports.
    ///
    /// If the new process fails, the old one goes on.
    Restart(super::supervisor::RestartArgs),
    /// Cache a site with one command, without a cluster.
    Proxy(ProxyArgs),
    /// Explain whether a URL is cached, why, and what to change.
    Why(WhyArgs),
    /// Show the requests of all regions live, with their decisions.
    Tail(TailArgs),
    /// Purge cached responses by URL, tag, prefix or host.
    ///
    /// A purge reaches all regions.
    Purge(PurgeArgs),
    /// Prefetch the URLs of a sitemap or access log in all regions.
    Warm(WarmArgs),
    /// Sign a URL, so that it works for a limited time.
    Sign(super::sites::SignArgs),
    /// Show or renew the sites' automatic HTTPS certificates.
    #[command(subcommand)]
    Acme(super::acme::AcmeCommand),
    /// Show who changed the cluster, purged or restored.
    Audit(super::audit::AuditArgs),
    /// Validate configuration files and show the effective settings.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Create and renew certificates for daemons and operators.
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Apply a cluster file: namespaces, tokens, replicas.
    Apply(ApplyArgs),
    /// Show the status of a daemon and its cluster.
    Status(StatusArgs),
    /// Diagnose problems on all daemons and suggest fixes.
    ///
    /// Checks clocks, ports, MTU, limits, disks and certificates.
    Doctor(crate::doctor::DoctorArgs),
    /// Measure a cluster's throughput and latency, using test keys.
    Bench(crate::trial::BenchArgs),
    /// Check a cluster's consistency guarantees, using test keys.
    Verify(crate::trial::VerifyArgs),
    /// List the cluster's members, or remove one.
    Members(MembersArgs),
    /// Decommission a daemon.
    ///
    /// The daemon hands off its data, leaves the cluster permanently and exits.
    Leave(super::leave::LeaveArgs),
    /// Make a daemon take over from another member, running or dead.
    Replace(super::leave::ReplaceArgs),
    /// Recover the council (the Raft group) after losing its majority.
    #[command(subcommand)]
    Council(CouncilCommand),
    /// Show the progress of a rolling upgrade, or finalize it.
    #[command(subcommand)]
    Upgrade(super::upgrade::UpgradeCommand),
    /// Compare a daemon's keys with the other replicas and repair them.
    Repair(RepairArgs),
    /// Back up the keys and cluster file to a directory or bucket.
    ///
    /// The cluster keeps serving during the backup.
    Backup(super::backup::BackupArgs),
    /// Restore a backup.
    ///
    /// Restores all of it into a new cluster, or part of it into a running one.
    Restore(super::backup::RestoreArgs),
    /// Show where data is placed, or what a change would move.
    Placement(PlacementArgs),
    /// Read a key and write its raw value to stdout.
    Get(GetArgs),
    /// Write a key.
    Put(PutArgs),
    /// Delete a key. Succeeds even if the key does not exist.
    Del(DelArgs),
    /// Increment a counter in an eventual namespace.
    ///
    /// Prints the counter's new value as this daemon sees it.
    Incr(IncrArgs),
    /// Run a command while holding a lock; stop it if the lock is lost.
    Lock(LockArgs),
    /// Terminate a process group when stdin closes. `lock` starts this for its command.
    #[command(name = WATCHDOG, hide = true)]
    Watchdog,
    /// Run a command once `lock` has armed its watchdog.
    #[command(name = LAUNCHER, hide = true)]
    Launcher {
        /// The socket on which `lock` says so.
        gate: String,
        /// The command and its arguments.
        #[arg(last = true)]
        command: Vec<std::ffi::OsString>,
    },
    /// Stream the changes in a namespace. Reconnects automatically.
    Watch(WatchArgs),
    /// Mirror keys to files, and run a command when they change.
    Sync(SyncArgs),
    /// Import keys from a directory, NDJSON, Redis, Consul or etcd.
    Import(ImportArgs),
    /// Export keys to a directory or an NDJSON file.
    ///
    /// With --verify, compares the keys with a directory instead.
    Export(ExportArgs),
    /// Print a completion script for a shell.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages.
    Man {
        /// Output directory. Created if missing.
        #[arg(long)]
        dir: PathBuf,
    },
}

/// Connection options: token, TLS and timeout.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonAccess {
    /// The bearer token.
    #[command(flatten)]
    pub(crate) bearer: BearerSource,
    /// CA certificates (PEM) to trust for HTTPS, instead of the system's.
    #[arg(long, env = "ISOCHRONE_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Timeout for each attempt of a request.
    #[arg(long, default_value = "30s", value_parser = units::duration)]
    pub(crate) timeout: Duration,
}

/// Options for connecting to the client API.
#[derive(Debug, Clone, Args)]
pub(crate) struct DataAccess {
    /// URL of the daemon's client API.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080")]
    pub(crate) url: String,
    /// Connection options.
    #[command(flatten)]
    pub(crate) access: DaemonAccess,
}

/// Options for connecting to the admin API.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminAccess {
    /// URL of the daemon's admin API.
    #[arg(long, env = "ISOCHRONE_ADMIN_URL", default_value = "http://127.0.0.1:9090")]
    pub(crate) admin_url: String,
    /// Connection options.
    #[command(flatten)]
    pub(crate) access: DaemonAccess,
}

/// `isochrone dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of regions: 3 (us-east, eu-west, ap-northeast), 5 (also us-west, sa-east) or 9 [default: as in the previous run, or 3].
    #[arg(long, value_parser = region_count)]
    pub(crate) regions: Option<usize>,
    /// Directory for data, certificates and logs [default: $XDG_STATE_HOME/isochrone/dev].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Start with empty data. Refuses to wipe a directory that `dev` did not create.
    #[arg(long)]
    pub(crate) fresh: bool,
    /// Multiplier for the latency between regions: 1.0 is realistic, 0 disables it.
    #[arg(long, default_value_t = 1.0, value_parser = delay_scale)]
    pub(crate) delay_scale: f64,
    /// Packet loss between regions, in percent.
    #[arg(long, default_value_t = 0.0, value_parser = percent)]
    pub(crate) loss: f64,
    /// The origin to proxy [default: a small built-in demo site].
    #[arg(long, value_name = "URL")]
    pub(crate) origin: Option<String>,
    /// Base port N (http N.., admin N+10.., peer N+20.., proxy N+30..); 0 picks free ports [default: 8080.., 9090.., 7946.., 8180..].
    #[arg(long)]
    pub(crate) port_base: Option<u16>,
    /// Restart a daemon one second after it exits.
    #[arg(long)]
    pub(crate) restart: bool,
    /// Setting for every daemon, as in `serve --set`.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub(crate) settings: Vec<(String, String)>,
}

/// `isochrone serve`.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// The node file (TOML).
    #[arg(short, long, env = "ISOCHRONE_CONFIG")]
    pub(crate) config: PathBuf,
    /// Seed daemons to join through, as host:port of their peer listeners. One reachable seed is enough.
    #[arg(long, value_name = "SEED", value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Bootstrap a new cluster, unless a seed already belongs to one. Use it on one daemon only, for its first start.
    #[arg(long, visible_alias = "bootstrap")]
    pub(crate) found: bool,
    /// Override a setting from the file or environment, such as `--set log.filter=debug`.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub(crate) settings: Vec<(String, String)>,
    /// Replace the daemon that runs in the same data directory without closing its ports. That daemon must have this flag too.
    #[arg(long)]
    pub(crate) take_over: bool,
    /// Run the daemon as a child of a supervisor, which replaces it on `isochrone restart`. The systemd unit does this.
    #[arg(long)]
    pub(crate) supervise: bool,
    /// How long a daemon that was replaced may take to finish its downloads, event streams and WebSockets.
    #[arg(long, default_value = "1h", value_parser = units::duration)]
    pub(crate) linger: Duration,
    /// Shut down as on SIGTERM when stdin closes. `dev` uses this so that no daemon outlives it.
    #[arg(long, hide = true)]
    pub(crate) exit_with_stdin: bool,
}

/// `isochrone config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate node files and cluster files. Reports every error with its line, key, value and allowed range.
    Check {
        /// Node files and cluster files, in any order.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Show the effective settings and the source of each value. Secrets are hidden.
    Show {
        /// A node file (TOML), or a cluster file to show its origins with presets expanded. If omitted, shows the defaults and the
        /// environment.
        #[arg(short, long, env = "ISOCHRONE_CONFIG")]
        config: Option<PathBuf>,
        /// Override a setting from the file or environment.
        #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
        settings: Vec<(String, String)>,
    },
    /// Read a token from stdin and print its hash, for use in a cluster file or node file.
    HashToken,
}

/// `isochrone certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Create a cluster's certificate authority (CA): ca.crt, ca.key.
    Ca(CaArgs),
    /// Issue a daemon's certificate: node.crt, node.key, and a copy of ca.crt.
    Node(NodeCertArgs),
    /// Issue an operator's or client's certificate: NAME.crt, NAME.key.
    Client(ClientCertArgs),
    #[command(flatten)]
    Renewal(super::renewal::RenewalCommand),
}

/// `isochrone certs ca`.
#[derive(Debug, Args)]
pub(crate) struct CaArgs {
    /// The cluster's name, which is embedded in every certificate.
    #[arg(long, default_value = "isochrone")]
    pub(crate) cluster: isochrone_ident::ClusterName,
    /// Output directory. Created if missing.
    #[arg(long, default_value = ".")]
    pub(crate) dir: PathBuf,
    /// Validity period of the certificate.
    #[arg(long, default_value = "3650d", value_parser = units::duration)]
    pub(crate) valid_for: Duration,
    /// Overwrite existing files. Certificates issued by the old CA are not valid under the new one.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `isochrone certs node`.
#[derive(Debug, Args)]
pub(crate) struct NodeCertArgs {
    /// Directory of ca.crt and ca.key.
    #[arg(long, default_value = ".")]
    pub(crate) ca_dir: PathBuf,
    /// The cluster's name, as passed to `certs ca`.
    #[arg(long, default_value = "isochrone")]
    pub(crate) cluster: isochrone_ident::ClusterName,
    /// The daemon's region.
    #[arg(long)]
    pub(crate) region: Region,
    /// The node id, 32 hex digits. The first four are enough to renew the certificate in --dir [default: a new id].
    #[arg(long)]
    pub(crate) node: Option<NodeIdPrefix>,
    /// Additional host names and IP addresses, if the certificate also serves clients.
    #[arg(long, value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Output directory. Created if missing.
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Validity period of the certificate.
    #[arg(long, default_value = "90d", value_parser = units::duration)]
    pub(crate) valid_for: Duration,
    /// Overwrite existing files. Use it with the same --node to renew a certificate.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `isochrone certs client`.
#[derive(Debug, Args)]
pub(crate) struct ClientCertArgs {
    /// The operator's or client's name. Also used for the file names.
    pub(crate) name: String,
    /// Directory of ca.crt and ca.key.
    #[arg(long, default_value = ".")]
    pub(crate) ca_dir: PathBuf,
    /// The cluster's name, as passed to `certs ca`.
    #[arg(long, default_value = "isochrone")]
    pub(crate) cluster: isochrone_ident::ClusterName,
    /// Output directory. Created if missing.
    #[arg(long, default_value = ".")]
    pub(crate) dir: PathBuf,
    /// Validity period of the certificate.
    #[arg(long, default_value = "90d", value_parser = units::duration)]
    pub(crate) valid_for: Duration,
    /// Overwrite existing files.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `isochrone apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// The cluster file (TOML), or `-` for stdin. It replaces the active one.
    #[arg(required_unless_present = "show")]
    pub(crate) file: Option<PathBuf>,
    /// Print the active cluster file, and change nothing.
    #[arg(long, conflicts_with_all = ["file", "dry_run", "expect", "yes"])]
    pub(crate) show: bool,
    /// Do not ask for confirmation before removing tokens and origins that the file omits.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Only show what would change and which data would move.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Fail unless the active cluster file has this revision.
    #[arg(long, value_name = "REVISION")]
    pub(crate) expect: Option<u64>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone repair`.
#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// Only the keys of this namespace [default: all].
    pub(crate) namespace: Option<Namespace>,
    /// The daemon to connect to. Here --timeout is an idle timeout, not a limit on the whole repair.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone members`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct MembersArgs {
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
    /// The action. If omitted, the members are listed.
    #[command(subcommand)]
    pub(crate) action: Option<MembersAction>,
}

/// The subcommands of `isochrone members`.
#[derive(Debug, Subcommand)]
pub(crate) enum MembersAction {
    /// Remove a member permanently. Its data is re-replicated, and its identity is rejected from then on.
    Remove {
        /// The member's id, or a unique prefix of at least four digits.
        node: NodeIdPrefix,
        /// Declare the member permanently lost, even if strong slots lose their quorum. Those slots continue with the surviving replicas,
        /// and writes that only the lost members had are lost. Asks for confirmation.
        #[arg(long)]
        lost: bool,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        /// The daemon to connect to.
        #[command(flatten)]
        admin: AdminAccess,
    },
}

/// `isochrone council`.
#[derive(Debug, Subcommand)]
pub(crate) enum CouncilCommand {
    /// Rebuild the council from the survivors after a majority is permanently lost. Shows what may be lost, and asks for confirmation.
    ///
    /// Stop all surviving daemons first. The lost daemons must never run again, or they will form a separate cluster.
    ///
    /// Run this command with --dry-run on each survivor, then without it on the one that has the latest log entry. That writes a recovery
    /// file. Pass the file to --follow on each of the other survivors, then start them all.
    Recover(RecoverArgs),
}

/// `isochrone council recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The stopped daemon's node file (TOML).
    #[arg(short, long, env = "ISOCHRONE_CONFIG")]
    pub(crate) config: PathBuf,
    /// Override a setting from the file or environment, as passed to `serve`.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub(crate) settings: Vec<(String, String)>,
    /// The ids of the members that are permanently lost.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required_unless_present = "follow", conflicts_with = "follow")]
    pub(crate) lost: Vec<NodeId>,
    /// Where to write the recovery file for the other survivors [default: council-recovery in the data directory].
    #[arg(long, conflicts_with = "follow")]
    pub(crate) file: Option<PathBuf>,
    /// Apply the recovery file that was written on another survivor.
    #[arg(long, value_name = "FILE")]
    pub(crate) follow: Option<PathBuf>,
    /// Only show what would be lost.
    #[arg(long, conflicts_with_all = ["yes", "follow"])]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
}

/// `isochrone placement`.
#[derive(Debug, Args)]
pub(crate) struct PlacementArgs {
    /// Only this key, as NAMESPACE/KEY.
    #[arg(value_name = "NAMESPACE/KEY", value_parser = KeyAddressParser, conflicts_with = "plan")]
    pub(crate) key: Option<KeyAddress>,
    /// Show how many keys and bytes a change would move. Takes a cluster file, `remove=NODE`, `capacity=NODE:N`, `add=REGION[/ZONE][:N]` or
    /// `replicas=N`. NODE may be a prefix of the id.
    #[arg(long, value_name = "FILE|CHANGE")]
    pub(crate) plan: Option<String>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The namespace and key. Everything after the first slash is the literal key.
    #[arg(value_name = "NAMESPACE/KEY", value_parser = KeyAddressParser)]
    pub(crate) key: KeyAddress,
    /// The key's data type. Each type has its own key space. Types other than `value` are printed as JSON.
    #[arg(long = "type", value_enum, default_value_t = KeyType::Value)]
    pub(crate) kind: KeyType,
    /// Write the value to this file instead of stdout.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// local, quorum or strong [default: the namespace's].
    #[arg(long)]
    pub(crate) consistency: Option<String>,
    /// Prepare for a write of this key through the same daemon, which makes that write faster. Strong namespaces only.
    #[arg(long, conflicts_with = "kind")]
    pub(crate) for_update: bool,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

/// Preconditions of a write. Strong namespaces only.
#[derive(Debug, Clone, Args)]
pub(crate) struct WriteConditions {
    /// Write only if the key's ETag (see `get -o json`) is one of these. `*` requires that the key exists.
    #[arg(long, value_name = "ETAG", value_delimiter = ',')]
    pub(crate) if_match: Vec<String>,
    /// Write only if the key's ETag is none of these. `*` requires that the key does not exist.
    #[arg(long, value_name = "ETAG", value_delimiter = ',')]
    pub(crate) if_none_match: Vec<String>,
    /// Write only if TOKEN is the fencing token of the lock's current holder.
    #[arg(long, value_name = "LOCK=TOKEN")]
    pub(crate) fence: Option<String>,
}

/// The data types. Each has its own key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum KeyType {
    /// Bytes. The last write wins.
    Value,
    /// An integer counter.
    Counter,
    /// A set of strings.
    Set,
    /// A map of fields, each a JSON value or a counter.
    Map,
    /// A multi-value register, which keeps all concurrent writes.
    Register,
}

/// `isochrone put`.
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The namespace and key. Everything after the first slash is the literal key.
    #[arg(value_name = "NAMESPACE/KEY", value_parser = KeyAddressParser)]
    pub(crate) key: KeyAddress,
    /// The value; `-` reads stdin.
    #[arg(required_unless_present = "file", conflicts_with = "file", allow_hyphen_values = true)]
    pub(crate) value: Option<OsString>,
    /// Read the value from this file.
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// Time to live, such as 90s or 7d.
    #[arg(long, value_parser = units::duration)]
    pub(crate) ttl: Option<Duration>,
    /// The value's content type [default: from the file name, else text/plain for text, else application/octet-stream].
    #[arg(long)]
    pub(crate) content_type: Option<String>,
    /// Preconditions.
    #[command(flatten)]
    pub(crate) conditions: WriteConditions,
    /// Retries with the same key within ten minutes are applied only once [default: random].
    #[arg(long)]
    pub(crate) idempotency_key: Option<String>,
    /// local, quorum or strong [default: the namespace's].
    #[arg(long)]
    pub(crate) consistency: Option<String>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

/// `isochrone del`.
#[derive(Debug, Args)]
pub(crate) struct DelArgs {
    /// The namespace and key. Everything after the first slash is the literal key.
    #[arg(value_name = "NAMESPACE/KEY", value_parser = KeyAddressParser)]
    pub(crate) key: KeyAddress,
    /// Preconditions.
    #[command(flatten)]
    pub(crate) conditions: WriteConditions,
    /// Retries with the same key within ten minutes are applied only once [default: random].
    #[arg(long)]
    pub(crate) idempotency_key: Option<String>,
    /// local, quorum or strong [default: the namespace's].
    #[arg(long)]
    pub(crate) consistency: Option<String>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

/// `isochrone incr`.
#[derive(Debug, Args)]
pub(crate) struct IncrArgs {
    /// The counter's namespace and key. Everything after the first slash is the literal key.
    #[arg(value_name = "NAMESPACE/KEY", value_parser = KeyAddressParser)]
    pub(crate) key: KeyAddress,
    /// The amount to add. May be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) by: i64,
    /// Retries with the same key within ten minutes count only once, in any region [default: random].
    #[arg(long)]
    pub(crate) idempotency_key: Option<String>,
    /// local or quorum [default: the namespace's].
    #[arg(long)]
    pub(crate) consistency: Option<String>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

/// `isochrone watch`.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// The namespace.
    pub(crate) namespace: Namespace,
    /// Only keys with this prefix.
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Resume an earlier watch from the `id` of its last line (see -o json). Changes since then are printed first.
    #[arg(long, value_name = "ID")]
    pub(crate) from: Option<String>,
    /// Omit the values.
    #[arg(long)]
    pub(crate) no_values: bool,
    /// URL of the daemon's client API. With a comma-separated list, the watch fails over to the next daemon.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080", value_delimiter = ',')]
    pub(crate) url: Vec<String>,
    /// Connection options. Here --timeout is an idle timeout, and must exceed the daemon's watch.heartbeat.
    #[command(flatten)]
    pub(crate) access: DaemonAccess,
}

/// `isochrone import`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("source").required(true).args(["dir", "ndjson"]))]
pub(crate) struct ImportArgs {
    /// The namespace to import into.
    #[arg(long)]
    pub(crate) namespace: Namespace,
    /// Import this directory's files, keyed by their relative paths. Symlinks that point outside it are skipped.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Import a file written by `export --ndjson`, or `-` for stdin.
    #[arg(long)]
    pub(crate) ndjson: Option<PathBuf>,
    /// Import from another store.
    #[command(flatten)]
    pub(crate) foreign: ForeignArgs,
    /// Prefix to add to every key. No slash is appended.
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Number of concurrent requests.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) concurrency: u16,
    /// Maximum attempts per file while the daemon is overloaded or unreachable.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) attempts: u8,
    /// Skip what an earlier run imported, according to its journal.
    #[arg(long)]
    pub(crate) resume: bool,
    /// Journal of acknowledged writes; implies --resume [default: one per source and target in $XDG_STATE_HOME/isochrone/import].
    #[arg(long, value_name = "FILE")]
    pub(crate) state: Option<PathBuf>,
    /// Time to live, such as 90s or 7d. A line's own ttl_ms takes precedence.
    #[arg(long, value_parser = units::duration)]
    pub(crate) ttl: Option<Duration>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

/// `isochrone export`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("target").required(true).args(["dir", "ndjson", "verify"]))]
pub(crate) struct ExportArgs {
    /// The namespace to export.
    #[arg(long)]
    pub(crate) namespace: Namespace,
    /// Write each value to a file in this directory, named by its key. Keys that would escape the directory are rejected.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Write one line per key to this file, including content type and remaining TTL. `-` writes to stdout.
    #[arg(long)]
    pub(crate) ndjson: Option<PathBuf>,
    /// Compare values and content types with this directory, byte for byte, and write nothing.
    #[arg(long, value_name = "DIR")]
    pub(crate) verify: Option<PathBuf>,
    /// Only keys with this prefix. It is stripped from file paths. NDJSON lines keep the full key, so import them without --prefix.
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Number of concurrent requests.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) concurrency: u16,
    /// Maximum attempts per key while the daemon is overloaded or unreachable.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) attempts: u8,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) data: DataAccess,
}

fn region_count(text: &str) -> Result<usize, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        "9" => Ok(9),
        _ => Err("expected 3, 5 or 9 regions".to_owned()),
    }
}

fn delay_scale(text: &str) -> Result<f64, String> {
    number_in(text, 0.0, 100.0)
}

fn percent(text: &str) -> Result<f64, String> {
    number_in(text, 0.0, 100.0)
}

fn number_in(text: &str, least: f64, most: f64) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (least..=most).contains(&number) => Ok(number),
        _ => Err(format!("expected a number from {least} to {most}")),
    }
}

pub(crate) fn setting(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE, such as log.filter=debug".to_owned()),
    }
}

#[cfg(test)]
mod tests;
