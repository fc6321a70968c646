//! A connection's subscriptions. Each belongs to the namespace of the database that was selected when it was made.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::{ChannelMessage, Channels, Mailbox, SubscriptionKind};
use isochrone_edge::Right;
use isochrone_ident::Namespace;
use isochrone_redis::{Protocol, Reply, glob_matches};

use crate::catalog::wrong_arity;
use crate::server_commands::{bad_subcommand, keyword, text};
use crate::session::{Client, Session};

const SUBSCRIPTIONS_MAX: usize = 100_000;
/// Every message is matched against every pattern, so their length is limited. Channel names have the same limit.
const NAME_BYTES_MAX: usize = 1024;
/// Messages stay in the mailbox once the output has grown by this much.
const DELIVERY_STEP_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Subscriber {
    /// Exists from the first subscription on.
    pub(crate) mailbox: Option<Arc<Mailbox>>,
    subscriptions: BTreeMap<(SubscriptionKind, Bytes), Namespace>,
    /// The namespaces in which the client has subscribed, for checking its rights.
    namespaces: Vec<Namespace>,
}

impl Subscriber {
    pub(crate) fn clear(&mut self, channels: &Channels) {
        let Self { mailbox: Some(mailbox), subscriptions, .. } = std::mem::take(self) else { return };
        subscriptions.iter().for_each(|((kind, name), ns)| channels.unsubscribe(ns, *kind, name, &mailbox));
    }
}

impl Session {
    /// Appends waiting messages to `output`. Returns `false` if the connection must be closed: the client has fallen too far behind,
    /// or its token has lost the right to read.
    pub fn deliver_messages(&mut self, output: &mut Vec<u8>) -> bool {
        self.client.deliver_messages(output, DELIVERY_STEP_BYTES);
        !self.client.must_close
    }
}

impl Client {
    /// In RESP2, a client with subscriptions can only manage them.
    pub(crate) fn is_in_subscriber_mode(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriber.subscriptions.is_empty()
    }

    fn deliver_messages(&mut self, output: &mut Vec<u8>, bytes_max: usize) {
        let Some(mailbox) = self.subscriber.mailbox.clone().filter(|_| !self.must_close) else { return };
        self.refresh();
        if mailbox.has_overflowed() {
            tracing::warn!(bytes = self.service.options.output_bytes, "disconnected a Redis subscriber that exceeded `redis.output_bytes`");
            return self.disconnect("slow_subscriber");
        } else if self.subscriber.namespaces.iter().any(|ns| self.require(Right::Read, ns).is_err()) {
            return self.disconnect("revoked");
        }
        let start = output.len();
        while output.len() - start < bytes_max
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

    fn check_subscriptions(&self, names: &[&[u8]]) -> Result<Namespace, Reply> {
        let ns = &self.selected_database()?.namespace;
        self.require(Right::Read, ns)?;
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(Reply::error(&format!("ERR a channel or pattern may have at most {NAME_BYTES_MAX} bytes")));
        } else if self.subscriber.subscriptions.len() + names.len() > SUBSCRIPTIONS_MAX {
            return Err(Reply::error(&format!("ERR a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions")));
        }
        Ok(ns.clone())
    }

    pub(crate) fn subscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]], output: &mut Vec<u8>) {
        let ns = match self.check_subscriptions(names) {
            Ok(ns) => ns,
            Err(error) => return self.reply(&error, output),
        };
        let new_mailbox = || Arc::new(Mailbox::new(self.id, self.service.options.output_bytes));
        let mailbox = Arc::clone(self.subscriber.mailbox.get_or_insert_with(new_mailbox));
        if !self.subscriber.namespaces.contains(&ns) {
            self.subscriber.namespaces.push(ns.clone());
        }
        for name in names.iter().map(|name| Bytes::copy_from_slice(name)) {
            let ns = self.subscriber.subscriptions.entry((kind, name.clone())).or_insert_with(|| ns.clone());
            self.service.backend.channels().subscribe(ns, kind, name.clone(), &mailbox);
            self.confirm(kind, "subscribe", Some(name), output);
        }
    }

    pub(crate) fn unsubscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]], output: &mut Vec<u8>) {
        let mut names: Vec<Bytes> = names.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        if names.is_empty() {
            names.extend(self.subscriber.subscriptions.keys().filter(|(of, _)| *of == kind).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            self.confirm(kind, "unsubscribe", None, output);
        }
        for name in names {
            if let Some((ns, mailbox)) = self.subscriber.subscriptions.remove(&(kind, name.clone())).zip(self.subscriber.mailbox.as_ref()) {
                self.service.backend.channels().unsubscribe(&ns, kind, &name, mailbox);
            }
            // A client would take a message after its last confirmation for the reply to its next command.
            self.deliver_messages(output, self.service.options.output_bytes);
            self.confirm(kind, "unsubscribe", Some(name), output);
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
        let (ns, channels) = (self.check_subscriptions(&arguments[1..])?, self.service.backend.channels());
        Ok(match (keyword(arguments[0]).as_str(), &arguments[1..]) {
            ("channels", pattern @ ([] | [_])) => {
                let names = channels.names(&ns, SubscriptionKind::Channel).into_iter();
                Reply::Array(names.filter(|name| pattern.iter().all(|pattern| glob_matches(pattern, name))).map(Reply::Bulk).collect())
            }
            ("numpat", []) => Reply::Integer(channels.names(&ns, SubscriptionKind::Pattern).len() as i64),
            ("numsub", names) => {
                let pair =
                    |name: &&[u8]| [Reply::Bulk(Bytes::copy_from_slice(name)), Reply::Integer(channels.subscriber_count(&ns, name) as i64)];
                Reply::Array(names.iter().flat_map(pair).collect())
            }
            _ => return Err(bad_subcommand("pubsub", arguments[0], &["channels", "numpat", "numsub"])),
        })
    }
}
