//! Cross-key validation: values that are each valid but contradict each other.

use std::net::{IpAddr, SocketAddr};

use crate::settings::{AuthMode, FRAME_EXTRA, NodeSettings};
use crate::units::{AutoSpan, ByteSize};

/// A rule over several keys. A violation is reported at the first key. `violation` returns the message if the rule is violated.
pub(crate) struct CrossKeyRule {
    pub(crate) keys: &'static [&'static str],
    pub(crate) violation: fn(&NodeSettings) -> Option<String>,
}

pub(crate) const RULES: &[CrossKeyRule] = &[
    CrossKeyRule { keys: &["http.listen", "auth.mode"], violation: |s| open_listener(s, s.http.listen) },
    CrossKeyRule { keys: &["admin.listen", "auth.mode"], violation: |s| open_listener(s, s.admin.listen) },
    CrossKeyRule { keys: &["redis.listen", "auth.mode"], violation: |s| open_listener(s, s.redis.listen?) },
    CrossKeyRule { keys: &["redis.listen"], violation: |s| address_in_use(s, "redis.listen") },
    CrossKeyRule {
        keys: &["redis.tls"],
        violation: |s| (s.redis.tls && s.http.tls.is_none()).then(|| "needs a certificate: set http.tls.cert and http.tls.key".to_owned()),
    },
    CrossKeyRule { keys: &["auth.token", "auth.mode"], violation: |s| tokens_without_mode(s) },
    CrossKeyRule { keys: &["http.cors_origins", "auth.mode"], violation: |s| wildcard_cors_without_tokens(s) },
    CrossKeyRule { keys: &["admin.listen", "http.listen"], violation: |s| address_in_use(s, "admin.listen") },
    CrossKeyRule { keys: &["proxy.listen"], violation: |s| address_in_use(s, "proxy.listen") },
    CrossKeyRule { keys: &["proxy.plain_listen"], violation: |s| address_in_use(s, "proxy.plain_listen") },
    CrossKeyRule { keys: &["proxy.purge_listen"], violation: |s| address_in_use(s, "proxy.purge_listen") },
    CrossKeyRule { keys: &["proxy.plain_listen", "proxy.tls"], violation: |s| redundant_plain_listener(s) },
    CrossKeyRule { keys: &["peer.join", "peer.ca", "peer.cert", "peer.key"], violation: |s| join_without_identity(s) },
    CrossKeyRule { keys: &["peer.advertise"], violation: |s| unspecified_advertise_address(s) },
    CrossKeyRule { keys: &["peer.frame_bytes_max", "limits.value_bytes"], violation: |s| short_frame(s) },
    CrossKeyRule {
        keys: &["peer.reconnect_max", "peer.reconnect_min"],
        violation: |s| below(s.peer.reconnect_max < s.peer.reconnect_min, "peer.reconnect_min", &s.peer.reconnect_min),
    },
    CrossKeyRule {
        keys: &["replication.resend_max", "replication.resend_min"],
        violation: |s| below(s.replication.resend_max < s.replication.resend_min, "replication.resend_min", &s.replication.resend_min),
    },
    CrossKeyRule {
        keys: &["replication.clock_ahead_max", "replication.clock_ahead_alarm"],
        violation: |s| {
            let alarm = s.replication.clock_ahead_alarm;
            below(s.replication.clock_ahead_max < alarm, "replication.clock_ahead_alarm", &alarm)
        },
    },
    CrossKeyRule {
        keys: &["replication.repair_interval_max", "replication.repair_interval_min"],
        violation: |s| {
            let min = s.replication.repair_interval_min;
            below(s.replication.repair_interval_max < min, "replication.repair_interval_min", &min)
        },
    },
    CrossKeyRule { keys: &["store.log_bytes_max", "replication.hint_bytes_max"], violation: |s| short_log(s) },
    CrossKeyRule {
        keys: &["store.disk_bytes", "store.evictable_bytes"],
        violation: |s| below(s.store.disk_bytes < s.store.evictable_bytes, "store.evictable_bytes", &s.store.evictable_bytes),
    },
    CrossKeyRule {
        keys: &["store.disk_bytes", "store.log_bytes_max"],
        violation: |s| below(s.store.disk_bytes < s.store.log_bytes_max, "store.log_bytes_max", &s.store.log_bytes_max),
    },
    CrossKeyRule {
        keys: &["limits.body_bytes_in_flight", "limits.value_bytes"],
        violation: |s| below(s.limits.body_bytes_in_flight < s.limits.value_bytes, "limits.value_bytes", &s.limits.value_bytes),
    },
    CrossKeyRule {
        keys: &["limits.body_bytes_in_flight", "limits.batch_bytes_max"],
        violation: |s| below(s.limits.body_bytes_in_flight < s.limits.batch_bytes_max, "limits.batch_bytes_max", &s.limits.batch_bytes_max),
    },
    CrossKeyRule {
        keys: &["strong.deadline", "strong.step"],
        violation: |s| below(s.strong.deadline < s.strong.step, "strong.step", &s.strong.step),
    },
    CrossKeyRule {
        keys: &["strong.channel_queue_bytes", "limits.value_bytes"],
        violation: |s| below(s.strong.channel_queue_bytes < s.limits.value_bytes, "limits.value_bytes", &s.limits.value_bytes),
    },
    CrossKeyRule {
        keys: &["strong.store_queue_bytes", "limits.value_bytes"],
        violation: |s| below(s.strong.store_queue_bytes < s.limits.value_bytes, "limits.value_bytes", &s.limits.value_bytes),
    },
    CrossKeyRule {
        keys: &["peer.frame_bytes_max", "strong.page_bytes"],
        violation: |s| below(s.peer.frame_bytes_max < s.strong.page_bytes, "strong.page_bytes", &s.strong.page_bytes),
    },
    CrossKeyRule {
        keys: &["locks.ttl_max", "locks.ttl_min"],
        violation: |s| below(s.locks.ttl_max < s.locks.ttl_min, "locks.ttl_min", &s.locks.ttl_min),
    },
    CrossKeyRule {
        keys: &["limits.body_bytes_in_flight", "transactions.bytes_max"],
        violation: |s| below(s.limits.body_bytes_in_flight < s.transactions.bytes_max, "transactions.bytes_max", &s.transactions.bytes_max),
    },
    CrossKeyRule {
        keys: &["limits.value_bytes", "sagas.bytes_max"],
        violation: |s| below(s.limits.value_bytes < s.sagas.bytes_max, "sagas.bytes_max", &s.sagas.bytes_max),
    },
    CrossKeyRule { keys: &["council.election_timeout", "council.heartbeat"], violation: |s| short_election_timeout(s) },
];

fn below(is_below: bool, other: &str, value: &dyn std::fmt::Display) -> Option<String> {
    is_below.then(|| format!("must not be below {other}, which is \"{value}\""))
}

fn is_loopback(address: SocketAddr) -> bool {
    match address.ip() {
        IpAddr::V6(ip) => ip.is_loopback() || ip.to_ipv4_mapped().is_some_and(|ip| ip.is_loopback()),
        IpAddr::V4(ip) => ip.is_loopback(),
    }
}

fn open_listener(settings: &NodeSettings, listen: SocketAddr) -> Option<String> {
    (!is_loopback(listen) && settings.auth.mode.is_none()).then(|| {
        "others can reach this listener, and no authentication is configured: set auth.mode = \"tokens\" and list tokens in [[auth.token]] \
         or in the cluster file, or listen on 127.0.0.1, or set auth.mode = \"none\" to give every client full access"
            .to_owned()
    })
}

fn wildcard_cors_without_tokens(settings: &NodeSettings) -> Option<String> {
    (settings.auth.mode != Some(AuthMode::Tokens) && settings.http.cors_origins.iter().any(|origin| origin == "*")).then(|| {
        "no token is required, so any page on the web could read and change all data through a browser: list the origins, or set \
         auth.mode = \"tokens\""
            .to_owned()
    })
}

fn tokens_without_mode(settings: &NodeSettings) -> Option<String> {
    (settings.auth.mode != Some(AuthMode::Tokens) && !settings.auth.token.is_empty())
        .then(|| "tokens are listed, but requests would not need one: set auth.mode = \"tokens\", or remove them".to_owned())
}

/// The TCP listeners. If two share an address, the error names the earlier one as its owner.
fn listeners(settings: &NodeSettings) -> [(&'static str, Option<SocketAddr>); 6] {
    [
        ("http.listen", Some(settings.http.listen)),
        ("admin.listen", Some(settings.admin.listen)),
        ("proxy.listen", settings.proxy.listen),
        ("proxy.plain_listen", settings.proxy.plain_listen),
        ("proxy.purge_listen", settings.proxy.purge_listen),
        ("redis.listen", settings.redis.listen),
    ]
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (one.ip() == other.ip() || (one.is_ipv4() == other.is_ipv4() && is_any))
}

/// Checks whether an earlier listener already uses this listener's address.
fn address_in_use(settings: &NodeSettings, key: &str) -> Option<String> {
    let listeners = listeners(settings);
    let place = listeners.iter().position(|(name, _)| *name == key)?;
    let own = listeners[place].1?;
    let (name, other) =
        listeners[..place].iter().find_map(|(name, other)| other.filter(|other| overlap(own, *other)).map(|other| (name, other)))?;
    Some(format!("{name} is \"{other}\" already: give each its own port"))
}

fn redundant_plain_listener(settings: &NodeSettings) -> Option<String> {
    (settings.proxy.plain_listen.is_some() && !settings.has_proxy_tls()).then(|| {
        "without a certificate in [proxy.tls], proxy.listen already serves plain HTTP: remove this setting, add a certificate, \
         or set certificates.acme = true"
            .to_owned()
    })
}

fn join_without_identity(settings: &NodeSettings) -> Option<String> {
    (!settings.peer.join.is_empty() && settings.peer.identity().is_none()).then(|| {
        "joining others needs peer.ca, peer.cert and peer.key (make them with `isochrone certs ca` and `isochrone certs node`)".to_owned()
    })
}

fn unspecified_advertise_address(settings: &NodeSettings) -> Option<String> {
    let address: SocketAddr = settings.peer.advertise.as_ref()?.parse().ok()?;
    address.ip().is_unspecified().then(|| "others cannot reach this address: use a name or address of this machine".to_owned())
}

fn short_frame(settings: &NodeSettings) -> Option<String> {
    let value = settings.limits.value_bytes;
    let least = ByteSize::bytes(value.as_u64() + FRAME_EXTRA.as_u64());
    (settings.peer.frame_bytes_max < least)
        .then(|| format!("must be at least \"{least}\", to hold a value of limits.value_bytes (\"{value}\") plus overhead"))
}

fn short_log(settings: &NodeSettings) -> Option<String> {
    let hints = settings.replication.hint_bytes_max;
    (settings.store.log_bytes_max <= hints).then(|| {
        format!(
            "must be above replication.hint_bytes_max, which is \"{hints}\", or writes are refused before an unreachable replica lapses"
        )
    })
}

fn short_election_timeout(settings: &NodeSettings) -> Option<String> {
    let (AutoSpan::Fixed(election), AutoSpan::Fixed(heartbeat)) = (settings.council.election_timeout, settings.council.heartbeat) else {
        return None;
    };
    (election.duration() < heartbeat.duration() * 3).then(|| {
        format!("must be at least three times council.heartbeat, which is \"{heartbeat}\", or one late heartbeat starts an election")
    })
}
