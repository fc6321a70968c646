//! Discovery: announces this node to connected peers that are missing from its pool, and requests member lists to find unknown nodes.

use std::time::Duration;

use isochrone_ident::NodeId;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use super::SwimMembership;
use super::directory::MemberRecord;
use super::identity::PoolIdentity;
use super::wire::GossipMessage;
use crate::peers::Liveness;

/// The most announcements in one round.
const ANNOUNCE_MAX: usize = 4;

/// How often a node that knows other members requests a member list, until it gets digests.
const LIST_REQUEST_EVERY: Duration = Duration::from_secs(30);

/// The same afterwards.
const LIST_REQUEST_WITH_DIGESTS_EVERY: Duration = Duration::from_secs(3600);

/// How often a node that knows no other member requests a member list.
const LIST_REQUEST_WHEN_ALONE_EVERY: Duration = Duration::from_secs(1);

/// The minimum interval between member lists sent to one peer.
const LIST_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The most pages in a member list. That is enough for a few thousand members.
const LIST_PAGES_MAX: usize = 256;

impl SwimMembership {
    /// Announces this node to connected peers that should share a pool with it but do not yet. Repeats each round until they do.
    pub(super) fn announce(&mut self, now: Duration) {
        let locals = self.missing_locals();
        for identity in self.random_sample(locals) {
            self.local.announce(now, identity, &mut self.health);
        }
    }

    fn random_sample(&mut self, mut identities: Vec<PoolIdentity>) -> Vec<PoolIdentity> {
        identities.sort_by_key(|identity| identity.node);
        identities.dedup_by_key(|identity| identity.node);
        identities.partial_shuffle(&mut self.rng, ANNOUNCE_MAX).0.to_vec()
    }

    fn is_left(&self, node: NodeId) -> bool {
        self.directory.record(node).is_some_and(|record| record.liveness == Liveness::Left && !self.is_newer_contact(record))
    }

    fn is_newer_contact(&self, record: &MemberRecord) -> bool {
        self.contacts.get(&record.identity.node).is_some_and(|contact| contact.incarnation > record.identity.incarnation)
    }

    fn connected_contacts(&self) -> impl Iterator<Item = &PoolIdentity> {
        self.links.iter().filter_map(|node| self.contacts.get(node)).filter(|contact| !self.is_left(contact.node))
    }

    fn missing_locals(&self) -> Vec<PoolIdentity> {
        let actives = self.local_actives();
        let missing = self.links.iter().filter(|node| actives.binary_search(node).is_err()).filter_map(|node| self.contacts.get(node));
        missing.filter(|contact| contact.region == *self.own_region() && !self.is_left(contact.node)).cloned().collect()
    }

    /// Requests a member list from one peer, if a request is due.
    pub(super) fn request_members(&mut self, now: Duration) {
        if now < self.due.request_members {
            return;
        }
        let Some(peer) = self.pick_member_list_source() else { return };
        let alone = self.local.active_count() == 0 && self.directory.records().count() <= 1;
        // A new member may know no other member of its region yet, and then gets digests from no publisher.
        let gets_digests = self.local.active_count() > 0 || self.linked_regions().len() > 1;
        let every = if alone {
            LIST_REQUEST_WHEN_ALONE_EVERY
        } else if gets_digests {
            LIST_REQUEST_WITH_DIGESTS_EVERY
        } else {
            LIST_REQUEST_EVERY
        };
        self.due.request_members = now + every.mul_f64(self.rng.random_range(0.8..1.2));
        self.send([peer], &GossipMessage::Ask);
    }

    /// A publisher picks a node in another region, and other nodes pick a publisher. The fallback is any connected peer.
    fn pick_member_list_source(&mut self) -> Option<NodeId> {
        let publishers = self.publishers();
        let suits = |contact: &PoolIdentity| match self.is_publisher {
            true => contact.region != *self.own_region(),
            false => publishers.contains(&contact.node),
        };
        let connected: Vec<(NodeId, bool)> = self.connected_contacts().map(|contact| (contact.node, suits(contact))).collect();
        let suitable = connected.iter().filter(|(_, suits)| *suits).choose(&mut self.rng).copied();
        suitable.or_else(|| connected.iter().choose(&mut self.rng).copied()).map(|(node, _)| node)
    }

    /// Notifies a peer if the tuning is not the default.
    pub(crate) fn send_tuning(&mut self, to: NodeId) {
        if !self.tuning.all_are_gateways {
            self.send([to], &GossipMessage::Sparse);
        }
    }

    /// Sends a peer the records of all members. Each peer gets at most one list per second.
    pub(crate) fn send_member_list(&mut self, now: Duration, to: NodeId) {
        let early = |at: &Duration| now.saturating_sub(*at) < LIST_INTERVAL_MIN;
        if self.has_left || !self.links.contains(&to) || self.list_sent_at.get(&to).is_some_and(early) {
            return;
        }
        self.list_sent_at.insert(to, now);
        self.send_tuning(to);
        let mut records: Vec<MemberRecord> = self.records().into_values().collect();
        records.push(self.own_record(Liveness::Alive));
        let pages = super::wire::pages(records, self.options.datagram_bytes_max);
        for page in pages.into_iter().take(LIST_PAGES_MAX) {
            self.send([to], &GossipMessage::Summary(page));
        }
    }
}
