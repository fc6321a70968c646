//! Lists the keys of strong namespaces.
//!
//! A quorum of every slot's replicas lists its keys, including tombstones. If they all report the same ballot for a key, that state is
//! used. Otherwise the key is read, which also repairs it (Q9). A key with a transaction's intent is read too (T2a).
//!
//! Each entry was current at some moment during the listing, but a page is not a snapshot. A replica responds only if it agrees with the
//! requester on every slot's phase (Q4), because one that already counts in a later phase may lack what was written there.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::{Level, ListCommand, ListPage, Listed, Refusal, revision_version};
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, WallMicros};
use isochrone_placement::slot_of;
use isochrone_quorum::{Ballot, Configuration, KeyName, Member, Outcome, Proposal, ProposalKind, Revision, Votes};
use isochrone_store::internal::PAGE_KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::configurations::SlotConfigurations;
use super::operate::{StrongReply, StrongRequest};
use super::values::value_in;
use crate::strong::path::StrongPath;
use crate::wire::error::ExchangeError;

/// The maximum number of store pages to read for one response. Keys of other slots also take up space in them.
const ROUNDS: usize = 16;
/// The delay before a listing is retried, such as when replicas disagree about phases.
const PAUSE: Duration = Duration::from_millis(50);

/// A request for a replica's keys in a namespace.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StrongList {
    ns: Namespace,
    prefix: bytes::Bytes,
    after: Option<Key>,
    limit: u32,
    /// The requester's [`SlotConfigurations::digest`].
    phases: u64,
}

/// A key as one replica holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StrongKey {
    key: Key,
    ballot: Ballot,
    revision: Revision,
    is_live: bool,
    /// Whether the key has a transaction's write intent, committed or not.
    is_marked: bool,
    bytes: u64,
    expires: Option<WallMicros>,
}

/// A replica's keys, in order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StrongKeys {
    keys: Vec<StrongKey>,
    next: Option<Key>,
}

impl StrongKeys {
    fn find(&self, key: &Key) -> Option<&StrongKey> {
        self.keys.binary_search_by(|held| held.key.cmp(key)).ok().map(|at| &self.keys[at])
    }
}

/// The responses received so far.
struct ListingResponses {
    configurations: Arc<SlotConfigurations>,
    by_member: BTreeMap<Member, StrongKeys>,
}

impl ListingResponses {
    /// The replicas of a slot that have responded.
    fn votes(&self, configuration: &Configuration) -> Votes {
        self.by_member.keys().map(|&member| configuration.vote_of(member)).fold(Votes::NOBODY, Votes::bitor)
    }

    fn is_complete(&self, ns: &Namespace) -> bool {
        self.configurations.distinct_in(ns).iter().all(|configuration| configuration.is_quorum(self.votes(configuration)))
    }

    /// The state of a key that all responding replicas of its slot report. Fails if their ballots differ.
    fn agreed(&self, configuration: &Configuration, key: &Key) -> Result<Option<&StrongKey>, BallotsDiffer> {
        let mut states = configuration.members().filter_map(|member| self.by_member.get(&member)).map(|keys| keys.find(key));
        let first = states.next().flatten();
        let ballot = |held: Option<&StrongKey>| held.map_or(Ballot::NONE, |held| held.ballot);
        if states.all(|other| ballot(other) == ballot(first)) { Ok(first) } else { Err(BallotsDiffer) }
    }
}

/// The replicas report different ballots for a key.
struct BallotsDiffer;

impl StrongPath {
    /// Lists keys of a strong namespace.
    pub(crate) async fn list_strong(&self, command: ListCommand) -> Result<ListPage, Refusal> {
        let mut session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let deadline = command.deadline.min(Instant::now() + self.strong.deadline());
        if command.kind != Kind::Value {
            return Err(super::values::only_values(&command.ns, command.kind));
        }
        let began = self.local.now();
        let responses = self.list_from_quorums(&command, deadline).await?;
        let complete_to = responses.by_member.values().filter_map(|response| response.next.clone()).min();
        let keys: BTreeSet<Key> = responses.by_member.values().flat_map(|response| &response.keys).map(|held| held.key.clone()).collect();
        let mut entries = Vec::new();
        for key in keys {
            if entries.len() > command.limit || complete_to.as_ref().is_some_and(|bound| key > *bound) {
                break;
            }
            entries.extend(self.listed_key(&responses, &command.ns, key, deadline).await?);
        }
        let mut next = complete_to;
        if entries.len() > command.limit {
            entries.truncate(command.limit);
            next = entries.last().map(|entry: &Listed| entry.key.clone());
        }
        session.note_strong(Hlc::at(began));
        Ok(ListPage { entries, next, receipt: self.strong_receipt(Level::Strong, Some(0), session, None) })
    }

    /// Lists up to `limit` keys that may hold content of any kind, in order. Also returns the key after which the next page begins.
    pub(super) async fn list_key_names(
        &self,
        ns: &Namespace,
        after: Option<Key>,
        limit: usize,
        deadline: Instant,
    ) -> Result<(Vec<Key>, Option<Key>), Refusal> {
        let (kind, level, prefix) = (Kind::Value, Level::Strong, bytes::Bytes::new());
        let command = ListCommand { ns: ns.clone(), kind, prefix, after, limit, level, session: None, deadline };
        let responses = self.list_from_quorums(&command, deadline).await?;
        let complete_to = responses.by_member.values().filter_map(|response| response.next.clone()).min();
        let held = responses.by_member.values().flat_map(|response| &response.keys).filter(|held| held.is_live || held.is_marked);
        let is_complete = |key: &Key| complete_to.as_ref().is_none_or(|bound| key <= bound);
        let keys: BTreeSet<Key> = held.map(|held| held.key.clone()).filter(is_complete).collect();
        let next = if keys.len() > limit { keys.iter().nth(limit - 1).cloned() } else { complete_to };
        Ok((keys.into_iter().take(limit).collect(), next))
    }

    /// Queries every replica until a quorum of each slot has responded.
    async fn list_from_quorums(&self, command: &ListCommand, deadline: Instant) -> Result<ListingResponses, Refusal> {
        loop {
            let configurations = self.strong.configurations.load_full();
            let mut failures = Vec::new();
            let list = StrongList {
                ns: command.ns.clone(),
                prefix: command.prefix.clone(),
                after: command.after.clone(),
                limit: u32::try_from(command.limit).unwrap_or(u32::MAX),
                phases: configurations.digest(),
            };
            let members: BTreeSet<Member> =
                configurations.distinct_in(&command.ns).iter().flat_map(|configuration| configuration.members()).collect();
            let mut pending: FuturesUnordered<_> = members.into_iter().map(|member| self.keys_at(member, list.clone(), deadline)).collect();
            let mut responses = ListingResponses { configurations, by_member: BTreeMap::new() };
            while let Ok(Some((member, response))) = tokio::time::timeout_at(deadline, pending.next()).await {
                match response {
                    Ok(keys) => drop(responses.by_member.insert(member, keys)),
                    Err(failure) => failures.push(format!("{}: {failure}", member.node)),
                }
                if responses.is_complete(&command.ns) {
                    return Ok(responses);
                }
            }
            if Instant::now() + PAUSE >= deadline {
                metrics::counter!("isochrone_node_quorum_timeouts_total", "of" => "list").increment(1);
                return Err(Refusal::NoQuorum { detail: Cow::Owned(failures.join("; ")) });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn keys_at(&self, member: Member, list: StrongList, deadline: Instant) -> (Member, Result<StrongKeys, ExchangeError>) {
        if member == self.strong.me {
            return (member, self.list_local_keys(&list));
        }
        let response = match self.call_strong(member.node, &StrongRequest::List(list), deadline).await {
            Ok(StrongReply::Listed(keys)) => Ok(keys),
            Ok(_) => Err(ExchangeError::Protocol("unexpected response type")),
            Err(failure) => Err(failure),
        };
        (member, response)
    }

    /// Lists the keys in the local store.
    pub(crate) fn list_local_keys(&self, list: &StrongList) -> Result<StrongKeys, ExchangeError> {
        let configurations = self.strong.configurations.load_full();
        if configurations.digest() != list.phases {
            return Err(ExchangeError::Unavailable("it has heard another word of the council's about where slots are; asked again"));
        }
        let limit = (list.limit as usize).saturating_add(1);
        let counts = |slot: Slot| {
            configurations.in_namespace(&list.ns, slot).is_some_and(|configuration| configuration.joined(self.strong.me).is_some())
        };
        let (mut keys, mut after) = (Vec::new(), list.after.clone());
        for _ in 0..ROUNDS {
            let page = self.strong.store.list(&list.ns, &list.prefix, after.as_ref().map(Key::as_bytes), limit - keys.len(), &counts)?;
            keys.extend(page.items.into_iter().map(|held| StrongKey {
                key: held.name.key,
                ballot: held.ballot,
                revision: held.revision,
                is_live: held.is_live,
                is_marked: held.is_marked,
                bytes: held.bytes,
                expires: held.expires,
            }));
            after = page.next;
            let mut key_bytes = 0;
            let is_beyond = |held: &StrongKey| {
                key_bytes += held.key.as_bytes().len();
                key_bytes > PAGE_KEY_BYTES_MAX
            };
            if let Some(last) = keys.iter().position(is_beyond) {
                keys.truncate(last + 1);
                return Ok(StrongKeys { next: Some(keys[last].key.clone()), keys });
            }
            if after.is_none() || keys.len() >= limit {
                break;
            }
        }
        Ok(StrongKeys { keys, next: after })
    }

    async fn listed_key(
        &self,
        responses: &ListingResponses,
        ns: &Namespace,
        key: Key,
        deadline: Instant,
    ) -> Result<Option<Listed>, Refusal> {
        let slot = slot_of(ns, key.as_bytes());
        let Some(configuration) = responses.configurations.in_namespace(ns, slot) else { return Ok(None) };
        if let Ok(held) = responses.agreed(configuration, &key)
            && !held.is_some_and(|held| held.is_marked)
        {
            return Ok(held.filter(|held| self.is_live_key(held)).map(|held| Listed {
                key: held.key.clone(),
                version: revision_version(held.revision.0),
                etag: None,
                bytes: held.bytes,
                expires_at: held.expires,
            }));
        }
        let name = KeyName { namespace: ns.clone(), key: key.clone() };
        let finished = self.operate(name.clone(), Proposal::from(ProposalKind::Read), deadline).await;
        let unread = format!("the key {key} could not be read");
        let Ok(Outcome::Read(envelope)) = finished.result else { return Err(Refusal::NoQuorum { detail: Cow::Owned(unread) }) };
        let envelope = self.resolve_intent(&name, envelope, &unread).await?;
        Ok(self.strong_object(envelope.as_deref().and_then(value_in)).map(|object| Listed {
            key,
            version: object.version,
            etag: None,
            bytes: object.value.len() as u64,
            expires_at: object.expires_at,
        }))
    }

    fn is_live_key(&self, held: &StrongKey) -> bool {
        let (now, skew_ms) = (self.local.now(), self.local.options.clock.ahead_ms_max);
        held.is_live && held.expires.is_none_or(|at| now <= at.plus_millis(skew_ms))
    }
}
