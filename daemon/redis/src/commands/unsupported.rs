//! The commands of Redis 7.0 that Isochrone lacks.

use super::arguments::is;
use super::properties::Property;
use super::server_table::ServerCommand;
use crate::batch::Batch;
use crate::failure::{Failure, error};

const CLUSTER: &str = "Redis Cluster and replication";
const ADMINISTRATION: &str = "server administration";

/// Each family with its commands.
pub const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    ("sorting", "sort sort_ro"),
    ("streams", "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim"),
    ("bit operations and LCS", "bitcount bitop bitpos getbit lcs setbit"),
    (
        "geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore",
    ),
    ("HyperLogLogs", "pfadd pfcount pfdebug pfmerge pfselftest"),
    ("functions", "fcall fcall_ro function"),
    (CLUSTER, "asking cluster failover psync readonly readwrite replconf replicaof role slaveof sync"),
    ("sharded channels", "spublish ssubscribe sunsubscribe"),
    ("moving and inspecting keys", "dump migrate move object restore swapdb"),
    (ADMINISTRATION, "acl bgrewriteaof bgsave debug lastsave lolwut module monitor save shutdown"),
];

pub(crate) const NOT_IN_SCRIPTS: Failure = error("ERR This Redis command is not allowed from script");

fn find(names: &'static str, name: &[u8]) -> Option<&'static str> {
    names.split(' ').find(|known| is(name, known))
}

/// The name of a command that only Redis has, and the error for it.
pub fn unsupported_command(name: &[u8]) -> Option<(&'static str, String)> {
    let (family, name) = UNSUPPORTED_COMMANDS.iter().find_map(|(family, names)| Some((family, find(names, name)?)))?;
    // Clients probe for these, and expect the error of a Redis that has them turned off.
    let code = if matches!(*family, CLUSTER | ADMINISTRATION) { "ERR" } else { "LIMIT" };
    Some((name, format!("{code} unsupported command '{name}': Isochrone does not offer {family}")))
}

/// Reports a script's call of a name that is no [`Command`](super::Command), and returns its error.
pub(crate) fn in_script(batch: &mut Batch<'_>, name: &[u8]) -> Failure {
    let server = ServerCommand::named(name);
    if server.is_some_and(|command| command.has(Property::NotInScripts)) {
        return NOT_IN_SCRIPTS;
    }
    let outside = server.map(|ServerCommand { name, .. }| (*name, format!("LIMIT unsupported command '{name}': scripts cannot call it")));
    match outside.or_else(|| unsupported_command(name)) {
        // A script that ignored this error would go on in the wrong database (R10).
        Some(("select", message)) => {
            batch.keyspace.report_unsupported("select", &message);
            Failure::Fatal(message)
        }
        Some((name, message)) => batch.refuse(name, message),
        None => {
            batch.keyspace.report_unknown(name);
            error("ERR Unknown Redis command called from script")
        }
    }
}
