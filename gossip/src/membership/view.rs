//! This node's view of every other member, from the directory, the local pool and the council. It borrows the identities, because a large
//! cluster computes it for every change.

use std::collections::BTreeMap;

use isochrone_ident::Region;

use super::SwimMembership;
use super::identity::PoolIdentity;
use super::pool::liveness_of;
use super::reachability::RegionReachability;
use crate::peers::Liveness;

/// One member as this node sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberView<'a> {
    pub(crate) identity: &'a PoolIdentity,
    pub(crate) swim: u16,
    pub(crate) liveness: Liveness,
    pub(crate) is_gateway: bool,
}

impl<'a> MemberView<'a> {
    const fn of(identity: &'a PoolIdentity, swim: u16, liveness: Liveness) -> Self {
        Self { identity, swim, liveness, is_gateway: false }
    }
}

impl SwimMembership {
    /// The other members, ordered by node id.
    pub(crate) fn view(&self) -> Vec<MemberView<'_>> {
        let mut view = self.gossiped_members();
        let gossiped = view.len();
        let mut known = view.iter().map(|member| member.identity.node).peekable();
        let is_unknown = |contact: &&PoolIdentity| {
            while known.next_if(|node| *node < contact.node).is_some() {}
            known.peek() != Some(&contact.node)
        };
        let unknown: Vec<_> = self.contacts.values().filter(is_unknown).collect();
        let reachabilities = self.reachabilities();
        if reachabilities.values().any(|reach| *reach != RegionReachability::Reachable) {
            for member in view.iter_mut().filter(|member| member.identity.region != *self.own_region()) {
                member.liveness =
                    reachabilities.get(&member.identity.region).map_or(member.liveness, |reach| reach.effective_liveness(member.liveness));
            }
        }
        view.extend(unknown.into_iter().map(|contact| MemberView::of(contact, 0, Liveness::Suspect)));
        if view.len() > gossiped {
            view.sort_by_key(|member| member.identity.node);
        }
        self.mark_gateways(&mut view);
        view
    }

    /// For each node, the newer of the directory's record and the local pool's.
    fn gossiped_members(&self) -> Vec<MemberView<'_>> {
        let mut members: Vec<_> =
            self.directory.records().map(|record| MemberView::of(&record.identity, record.swim, record.liveness)).collect();
        for member in self.local.members() {
            let (node, own) = (member.id().node, MemberView::of(member.id(), member.incarnation(), liveness_of(member)));
            match members.binary_search_by_key(&node, |member| member.identity.node) {
                Ok(at) if self.directory.record(node).is_some_and(|known| Self::pool_record(member).supersedes(known)) => members[at] = own,
                Ok(_) => {}
                Err(at) => members.insert(at, own),
            }
        }
        members.retain(|member| !self.forgotten.contains(&member.identity.node));
        members
    }

    /// Marks the gateways. Unless all are, they are this region's publishers according to the local pool, and the lowest active ids of
    /// each other region.
    fn mark_gateways(&self, view: &mut [MemberView<'_>]) {
        let own = self.publishers();
        let mut taken = BTreeMap::<&Region, usize>::new();
        for member in view {
            if self.tuning.all_are_gateways {
                member.is_gateway = true;
            } else if member.identity.region == *self.own_region() {
                member.is_gateway = own.contains(&member.identity.node);
            } else if matches!(member.liveness, Liveness::Alive | Liveness::Suspect) {
                let taken = taken.entry(&member.identity.region).or_default();
                *taken += 1;
                member.is_gateway = *taken <= self.options.publishers;
            }
        }
    }
}
