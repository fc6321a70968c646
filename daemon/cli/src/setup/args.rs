//! The flags of `init`, `join` and `join-token`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use isochrone_ident::{ClusterName, Region, Zone};

use super::endpoint::{Endpoint, host};
use super::service::{CONFIG_DIR, DATA_DIR};
use crate::args::AdminAccess;
use crate::units;

/// What `init` and `join` need to know about this machine.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// This daemon's region, such as us-east.
    #[arg(long)]
    pub(super) region: Region,
    /// Its failure domain within the region.
    #[arg(long)]
    pub(super) zone: Option<Zone>,
    /// How other machines reach this one. Needed behind NAT; PORT is the forwarded peer port [default: the address of the outgoing
    /// interface].
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) advertise: Option<Endpoint>,
    /// More names and addresses for the HTTPS certificate.
    #[arg(long, value_delimiter = ',', value_parser = host)]
    pub(super) host: Vec<String>,
    /// The IP address that all listeners bind [default: all interfaces].
    #[arg(long, value_name = "IP")]
    pub(super) listen: Option<IpAddr>,
    /// UDP port for other daemons.
    #[arg(long, default_value_t = 7946, value_parser = value_parser!(u16).range(1..))]
    pub(super) peer_port: u16,
    /// Port of the client API.
    #[arg(long, default_value_t = 8080, value_parser = value_parser!(u16).range(1..))]
    pub(super) http_port: u16,
    /// Port of the admin API.
    #[arg(long, default_value_t = 9090, value_parser = value_parser!(u16).range(1..))]
    pub(super) admin_port: u16,
    /// Directory for the node file and certificates. No file in it is overwritten.
    #[arg(long, default_value = CONFIG_DIR)]
    pub(super) dir: PathBuf,
    /// The daemon's data directory, which must be empty or absent.
    #[arg(long, default_value = DATA_DIR)]
    pub(super) data_dir: PathBuf,
    /// Do not enable and start the systemd service.
    #[arg(long)]
    pub(super) no_start: bool,
}

/// `isochrone init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    pub(super) machine: MachineArgs,
    /// The cluster's name, part of every certificate.
    #[arg(long, default_value = "isochrone")]
    pub(super) cluster: ClusterName,
    /// Serve sites on ports 80 and 443, with certificates from ACME. Machines that join do the same.
    #[arg(long)]
    pub(super) proxy: bool,
    /// Serve Redis clients on port 6379, with TLS. Machines that join do the same.
    #[arg(long)]
    pub(super) redis: bool,
    /// How long the join token is valid, at most 30d.
    #[arg(long, default_value = "1h", value_parser = units::duration)]
    pub(super) token_ttl: Duration,
}

/// `isochrone join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The join token, or - to read it from stdin. Other users of this machine can see a command line.
    #[arg(env = "ISOCHRONE_JOIN_TOKEN", hide_env_values = true)]
    pub(super) token: String,
    /// Do not copy the proxy's and the Redis listener's settings from the member that made the token.
    #[arg(long)]
    pub(super) no_listeners: bool,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

/// `isochrone join-token`.
#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokenCommand {
    /// Create a join token, which replaces the previous one. The daemon must have seal.key and serve its admin API over HTTPS.
    Create(CreateArgs),
    /// Revoke the join token. Machines that have joined stay members.
    Revoke(AdminAccess),
}

/// `isochrone join-token create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// How long the token is valid, at most 30d.
    #[arg(long, default_value = "1h", value_parser = units::duration)]
    pub(super) ttl: Duration,
    /// Where new machines reach this daemon's admin API [default: as in --admin-url, with the advertised host in place of loopback].
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) server: Option<Endpoint>,
    #[command(flatten)]
    pub(super) admin: AdminAccess,
}
