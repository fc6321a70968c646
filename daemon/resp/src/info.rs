//! `INFO`. It has only the fields of Redis that Isochrone can fill truthfully.

use std::fmt::{Display, Write};
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use isochrone_command::{MemoryUsage, SubscriptionKind};
use isochrone_ident::lock;
use isochrone_redis::Reply;
use tokio::time::Instant;

use crate::catalog::Resolved;
use crate::introspection::{REDIS_VERSION, eviction_policy};
use crate::server_commands::{keyword, text};
use crate::session::Client;

const SECTIONS: [&str; 9] = ["Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "Commandstats", "Cluster", "Keyspace"];

#[derive(Default)]
struct InfoText(String);

impl InfoText {
    fn field(&mut self, name: &str, value: impl Display) {
        let _ = write!(self.0, "{name}:{value}\r\n");
    }

    fn bytes(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        let power = (bytes.max(1).ilog2() / 10).min(4);
        let human = match power {
            0 => format!("{bytes}B"),
            _ => format!("{:.2}{}", bytes as f64 / (1_u64 << (10 * power)) as f64, ["K", "M", "G", "T"][power as usize - 1]),
        };
        self.field(&format!("{name}_human"), human);
    }
}

impl Client {
    pub(crate) async fn info(&mut self, arguments: &[&[u8]]) -> Reply {
        self.flush_tally();
        let requested: Vec<String> = arguments.iter().map(|argument| keyword(argument)).collect();
        let has = |name: &str| requested.iter().any(|requested| requested.eq_ignore_ascii_case(name));
        let is_default = requested.is_empty() || has("default");
        let mut info = InfoText::default();
        for section in SECTIONS {
            if !(has(section) || has("all") || has("everything") || (is_default && section != "Commandstats")) {
                continue;
            }
            let _ = write!(info.0, "{}# {section}\r\n", if info.0.is_empty() { "" } else { "\r\n" });
            match section {
                "Server" => self.server_info(&mut info),
                "Clients" => self.clients_info(&mut info),
                "Memory" => self.memory_info(&mut info),
                "Persistence" => info.field("loading", 0),
                "Stats" => self.stats_info(&mut info),
                "Replication" => {
                    info.field("role", "master");
                    info.field("connected_slaves", 0);
                }
                "Commandstats" => self.commands_info(&mut info),
                "Cluster" => info.field("cluster_enabled", 0),
                _ => self.keyspace_info(&mut info).await,
            }
        }
        text(info.0)
    }

    fn server_info(&self, info: &mut InfoText) {
        let uptime = self.service.started.elapsed().as_secs();
        info.field("redis_version", REDIS_VERSION);
        info.field("isochrone_version", env!("CARGO_PKG_VERSION"));
        info.field("redis_mode", "standalone");
        info.field("arch_bits", usize::BITS);
        info.field("process_id", std::process::id());
        if let Some((_, local)) = lock(&self.record.names).addresses {
            info.field("tcp_port", local.port());
        }
        info.field("uptime_in_seconds", uptime);
        info.field("uptime_in_days", uptime / 86_400);
    }

    fn clients_info(&self, info: &mut InfoText) {
        self.publish_state(None);
        let states: Vec<_> = self.service.client_records().iter().map(|record| *lock(&record.state)).collect();
        info.field("connected_clients", states.len());
        info.field("maxclients", self.service.options.connections_max);
        info.field("blocked_clients", states.iter().filter(|state| state.is_blocked).count());
        info.field("tracking_clients", states.iter().filter(|state| state.redirect.is_some()).count());
    }

    fn memory_info(&self, info: &mut InfoText) {
        let MemoryUsage { used_bytes, bytes_max } = self.service.backend.memory_usage();
        info.bytes("used_memory", used_bytes);
        info.bytes("maxmemory", bytes_max);
        info.field("maxmemory_policy", eviction_policy(self));
        info.field("mem_clients_normal", self.service.memory.used_bytes());
    }

    fn stats_info(&self, info: &mut InfoText) {
        let meters = &self.service.meters;
        let keys = self.service.backend.key_statistics();
        info.field("total_connections_received", self.service.opened.load(Ordering::Relaxed));
        info.field("total_commands_processed", Resolved::all().into_iter().map(|command| meters.totals(command).0).sum::<u64>());
        info.field("instantaneous_ops_per_sec", meters.commands_per_second(Instant::now()));
        info.field("total_net_input_bytes", meters.received_bytes.load(Ordering::Relaxed));
        info.field("total_net_output_bytes", meters.sent_bytes.load(Ordering::Relaxed));
        info.field("evicted_keys", keys.evictions);
        info.field("keyspace_hits", keys.hits);
        info.field("keyspace_misses", keys.misses);
        let count = |kind| {
            self.database.as_ref().map_or(0, |database| self.service.backend.channels().names(database.channel_namespace(), kind).len())
        };
        info.field("pubsub_channels", count(SubscriptionKind::Channel));
        info.field("pubsub_patterns", count(SubscriptionKind::Pattern));
    }

    fn commands_info(&self, info: &mut InfoText) {
        for command in Resolved::all() {
            let (calls, time) = self.service.meters.totals(command);
            if calls > 0 {
                let each = time.as_secs_f64() * 1e6 / calls as f64;
                info.field(
                    &format!("cmdstat_{}", command.name()),
                    format!("calls={calls},usec={},usec_per_call={each:.2}", time.as_micros()),
                );
            }
        }
    }

    async fn keyspace_info(&self, info: &mut InfoText) {
        let databases = self.service.databases();
        let readable: Vec<_> = databases.iter().filter(|database| self.may_read(database)).collect();
        let counts = join_all(readable.iter().map(|database| self.service.backend.key_counts(database))).await;
        for (database, counts) in readable.into_iter().zip(counts) {
            if let Some(counts) = counts.filter(|counts| counts.keys > 0) {
                // Redis too reports 0 while it has no estimate.
                info.field(&format!("db{}", database.number), format!("keys={},expires={},avg_ttl=0", counts.keys, counts.expiring));
            }
        }
    }
}
