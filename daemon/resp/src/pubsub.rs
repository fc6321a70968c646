//! A connection's subscriptions. Each is to a channel of the database that was selected when it was made.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::internal::{MemoryBudget, MemoryCharge, UNCHARGED_BYTES};
use isochrone_command::{ChannelMessage, Channels, Mailbox, RedisDatabase, SubscriptionKind};
use isochrone_ident::Namespace;
use isochrone_listener::auth::Right;
use isochrone_redis::{Protocol, Reply, glob_matches};

use crate::catalog::wrong_arity;
use crate::invalidations::INVALIDATION_CHANNEL;
use crate::notifications::Notifier;
use crate::server_commands::{keyword, text};
use crate::session::{Client, Session};

/// What a subscription takes besides its name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 512;
const SUBSCRIPTIONS_MAX: usize = 100_000;
/// Every message is matched against every pattern, so their length is limited. Channel names have the same limit.
const NAME_BYTES_MAX: usize = 1024;
/// Messages stay in the mailbox once the output has grown by this much.
const DELIVERY_STEP_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Subscriber {
    /// Exists from the first subscription on.
    pub(crate) mailbox: Option<Arc<Mailbox>>,
    subscriptions: BTreeMap<(SubscriptionKind, Bytes), Subscription>,
    pub(crate) pattern_count: usize,
    pub(crate) has_invalidation_channel: bool,
    /// The namespaces in which the client has subscribed, for checking its rights.
    namespaces: BTreeSet<Namespace>,
    bytes: usize,
    memory: Option<MemoryCharge>,
}

struct Subscription {
    database: Arc<RedisDatabase>,
    notifiers: Vec<Arc<Notifier>>,
}

impl Subscriber {
    pub(crate) fn count(&self) -> usize {
        self.subscriptions.len()
    }

    fn add(&mut self, kind: SubscriptionKind, name: &Bytes, subscription: Subscription, channels: &Channels) {
        let Some(mailbox) = &self.mailbox else { return };
        if self.subscriptions.contains_key(&(kind, name.clone())) {
            return;
        }
        channels.subscribe(subscription.database.channel_namespace(), kind, name.clone(), mailbox);
        self.namespaces.insert(subscription.database.namespace.clone());
        for notifier in &subscription.notifiers {
            notifier.channels.subscribe(&notifier.database.namespace, kind, name.clone(), mailbox);
            self.namespaces.extend(notifier.database.namespaces().cloned());
        }
        self.pattern_count += usize::from(kind == SubscriptionKind::Pattern);
        self.has_invalidation_channel |= name == INVALIDATION_CHANNEL;
        self.bytes += SUBSCRIPTION_OVERHEAD_BYTES + name.len();
        self.subscriptions.insert((kind, name.clone()), subscription);
    }

    fn remove(&mut self, kind: SubscriptionKind, name: &Bytes, channels: &Channels) {
        let Some((subscription, mailbox)) = self.subscriptions.remove(&(kind, name.clone())).zip(self.mailbox.as_ref()) else { return };
        channels.unsubscribe(subscription.database.channel_namespace(), kind, name, mailbox);
        for notifier in &subscription.notifiers {
            notifier.channels.unsubscribe(&notifier.database.namespace, kind, name, mailbox);
        }
        self.pattern_count -= usize::from(kind == SubscriptionKind::Pattern);
        self.has_invalidation_channel &= name != INVALIDATION_CHANNEL;
        self.bytes -= SUBSCRIPTION_OVERHEAD_BYTES + name.len();
        if let Some(memory) = &mut self.memory {
            memory.set(self.bytes.saturating_sub(UNCHARGED_BYTES));
        }
    }

    pub(crate) fn clear(&mut self, channels: &Channels) {
        while let Some((kind, name)) = self.subscriptions.keys().next().cloned() {
            self.remove(kind, &name, channels);
        }
        *self = Self::default();
    }
}

impl Session {
    /// Appends waiting messages to `output`. Returns `false` if the connection must be closed: the client has fallen too far behind,
    /// or its token has lost the right to read.
    pub fn deliver_messages(&mut self, output: &mut Vec<u8>) -> bool {
        self.client.refresh();
        self.client.deliver_invalidations(output);
        self.client.deliver_messages(output, DELIVERY_STEP_BYTES);
        !self.client.must_close
    }
}

impl Client {
    /// In RESP2, a client with subscriptions can only manage them.
    pub(crate) fn is_in_subscriber_mode(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriber.subscriptions.is_empty()
    }

    /// Appends the waiting messages ahead of a reply. A large one is left to the connection, which reserves memory for it.
    pub(crate) fn deliver_small_messages(&mut self, output: &mut Vec<u8>) {
        if self.subscriber.mailbox.as_ref().is_some_and(|mailbox| (1..=UNCHARGED_BYTES).contains(&mailbox.next_bytes())) {
            self.deliver_messages(output, DELIVERY_STEP_BYTES);
        }
    }

    fn deliver_messages(&mut self, output: &mut Vec<u8>, bytes_max: usize) {
        let Some(mailbox) = self.subscriber.mailbox.clone().filter(|_| !self.must_close) else { return };
        if mailbox.has_overflowed() {
            tracing::warn!("disconnected a Redis subscriber whose unread messages exceeded `redis.output_bytes` or `redis.memory_bytes`");
            return self.disconnect("slow_subscriber");
        } else if self.subscriber.namespaces.iter().any(|ns| self.require(Right::Read, ns).is_err()) {
            return self.disconnect("revoked");
        }
        let start = output.len();
        // The connection reserves memory for a large message, if that is the first.
        while output.len() - start < bytes_max
            && (output.len() == start || bytes_max > DELIVERY_STEP_BYTES || mailbox.next_bytes() <= UNCHARGED_BYTES)
            && let Some(ChannelMessage { pattern, channel, payload, .. }) = mailbox.pop()
        {
            let kind = text(if pattern.is_some() { "pmessage" } else { "message" });
            self.reply(
                &Reply::Push(std::iter::once(kind).chain(pattern.into_iter().chain([channel, payload]).map(Reply::Bulk)).collect()),
                output,
            );
        }
    }

    fn confirm(&self, kind: SubscriptionKind, verb: &str, name: Option<Bytes>, output: &mut Vec<u8>) {
        let verb = text(format!("{}{verb}", if kind == SubscriptionKind::Pattern { "p" } else { "" }));
        let count = Reply::Integer(self.subscriber.subscriptions.len() as i64);
        self.reply(&Reply::Push(vec![verb, name.map_or(Reply::Nil, Reply::Bulk), count]), output);
    }

    fn check_subscriptions(&self, names: &[&[u8]]) -> Result<Arc<RedisDatabase>, Reply> {
        let database = self.selected_database()?;
        self.require(Right::Read, &database.namespace)?;
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(self.refuse_with(&format!("LIMIT a channel or pattern may have at most {NAME_BYTES_MAX} bytes")));
        } else if self.subscriber.subscriptions.len() + names.len() > SUBSCRIPTIONS_MAX {
            return Err(self.refuse_with(&format!("LIMIT a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions")));
        }
        Ok(Arc::clone(database))
    }

    pub(crate) async fn subscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]], output: &mut Vec<u8>) {
        let subscriptions = match self.prepare_subscriptions(names).await {
            Ok(subscriptions) => subscriptions,
            Err(error) => return self.reply(&error, output),
        };
        self.subscriber.mailbox.get_or_insert_with(|| Arc::new(Mailbox::new(self.record.id, self.service.options.output_bytes)));
        for (name, subscription) in names.iter().zip(subscriptions) {
            let name = Bytes::copy_from_slice(name);
            self.subscriber.add(kind, &name, subscription, self.service.backend.channels());
            self.confirm(kind, "subscribe", Some(name), output);
        }
        self.service.backend.share_subscriptions().await;
    }

    async fn prepare_subscriptions(&mut self, names: &[&[u8]]) -> Result<Vec<Subscription>, Reply> {
        let database = self.check_subscriptions(names)?;
        let bytes = self.subscriber.bytes + names.iter().map(|name| SUBSCRIPTION_OVERHEAD_BYTES + name.len()).sum::<usize>();
        let memory = self.subscriber.memory.get_or_insert_with(|| MemoryCharge::new(&self.service.memory));
        if !memory.try_grow(bytes.saturating_sub(UNCHARGED_BYTES)) {
            return Err(self.refuse(&MemoryBudget::exhausted()));
        }
        let mut subscriptions = Vec::new();
        for name in names {
            subscriptions.push(Subscription { database: Arc::clone(&database), notifiers: self.notifiers_for(name).await? });
        }
        Ok(subscriptions)
    }

    pub(crate) async fn unsubscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]], output: &mut Vec<u8>) {
        let mut names: Vec<Bytes> = names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        if names.is_empty() {
            names.extend(self.subscriber.subscriptions.keys().filter(|(of, _)| *of == kind).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            return self.confirm(kind, "unsubscribe", None, output);
        }
        let count = self.subscriber.count();
        for name in names {
            self.subscriber.remove(kind, &name, self.service.backend.channels());
            // A client would take a message after its last confirmation for the reply to its next command.
            self.deliver_messages(output, self.service.options.output_bytes + 1);
            self.confirm(kind, "unsubscribe", Some(name), output);
        }
        if self.subscriber.count() < count {
            self.service.backend.share_subscriptions().await;
        }
        if self.subscriber.subscriptions.is_empty() {
            self.subscriber = Subscriber::default();
        }
    }

    /// `PING` in subscriber mode.
    pub(crate) fn pong(&self, arguments: &[&[u8]], output: &mut Vec<u8>) {
        let payload = Reply::Bulk(Bytes::copy_from_slice(arguments.get(1).copied().unwrap_or_default()));
        self.reply(&if arguments.len() > 2 { wrong_arity("ping") } else { Reply::Array(vec![text("pong"), payload]) }, output);
    }

    pub(crate) fn pubsub(&self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        let database = self.check_subscriptions(&arguments[1..])?;
        let ns = database.channel_namespace();
        let backend = &self.service.backend;
        let names =
            |kind| BTreeSet::from_iter(backend.channels().names(ns, kind).into_iter().chain(backend.peer_subscription_names(ns, kind)));
        Ok(match (keyword(arguments[0]).as_str(), &arguments[1..]) {
            ("channels", pattern @ ([] | [_])) => {
                let names = names(SubscriptionKind::Channel).into_iter();
                Reply::Array(names.filter(|name| pattern.iter().all(|pattern| glob_matches(pattern, name))).map(Reply::Bulk).collect())
            }
            ("numpat", []) => Reply::Integer(names(SubscriptionKind::Pattern).len() as i64),
            ("numsub", names) => {
                let count = |name| backend.channels().subscriber_count(ns, name) + backend.peer_subscriber_count(ns, name);
                let pairs = names.iter().flat_map(|name| [Reply::Bulk(Bytes::copy_from_slice(name)), Reply::Integer(count(name) as i64)]);
                Reply::Array(pairs.collect())
            }
            _ => return Err(self.bad_subcommand("pubsub", arguments[0], &["channels", "numpat", "numsub"])),
        })
    }
}
