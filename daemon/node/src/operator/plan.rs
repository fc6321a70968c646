//! Rule P5: predicts how many keys and bytes a change of the members or of the replica count would move.
//!
//! Any daemon can compute a plan from its own data. It counts the slots that it is a replica of, and assumes that the other slots hold
//! their average. The plan reports how many slots were counted. It covers the eventual slots and uses the round trips that this daemon knows (P3). If
//! slots are already moving, it starts from the target of that move.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use isochrone_command::admin::OperatorRefusal;
use isochrone_config::{Change as FileChange, REPLICAS_MAX};
use isochrone_council::{ClusterState, NextTables};
use isochrone_ident::{NodeId, Region, Slot, Zone};
use isochrone_placement::{Candidate, Capacity, Plan, plan};
use serde_json::{Value, json};

use crate::operator::AdminService;

/// A change that can be planned.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PlannedChange {
    /// `remove=NODE`: removes a member.
    Remove(NodeId),
    /// `capacity=NODE:HUNDREDTHS`: changes a member's capacity.
    Capacity(NodeId, Capacity),
    /// `add=REGION[/ZONE][:HUNDREDTHS]`: adds a member.
    Add { region: Region, zone: Option<Zone>, capacity: Capacity },
    /// `replicas=NUMBER`: sets the highest replica count of any namespace.
    Replicas(u8),
}

/// Why a change cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidChange {
    #[error("invalid change: expected remove=NODE, capacity=NODE:HUNDREDTHS, add=REGION[/ZONE][:HUNDREDTHS] or replicas=NUMBER")]
    Form,
    #[error("replicas must be a number from 1 to {REPLICAS_MAX}")]
    Replicas,
    #[error("capacity must be a number from 1 to {}", Capacity::MAX.hundredths())]
    Capacity,
    #[error(transparent)]
    Node(#[from] isochrone_ident::InvalidId),
    #[error(transparent)]
    Name(#[from] isochrone_ident::InvalidName),
}

impl FromStr for PlannedChange {
    type Err = InvalidChange;

    fn from_str(text: &str) -> Result<Self, InvalidChange> {
        match text.split_once('=') {
            Some(("remove", node)) => Ok(Self::Remove(parse_node(node)?)),
            Some(("capacity", value)) => {
                let (node, capacity) = value.split_once(':').ok_or(InvalidChange::Form)?;
                Ok(Self::Capacity(parse_node(node)?, parse_capacity(capacity)?))
            }
            Some(("add", value)) => parse_add(value),
            Some(("replicas", count)) => {
                let count = count.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
                count.map(Self::Replicas).ok_or(InvalidChange::Replicas)
            }
            _ => Err(InvalidChange::Form),
        }
    }
}

fn parse_add(text: &str) -> Result<PlannedChange, InvalidChange> {
    let (place, capacity) = text.split_once(':').map_or((text, None), |(place, capacity)| (place, Some(capacity)));
    let (region, zone) = place.split_once('/').map_or((place, None), |(region, zone)| (region, Some(zone)));
    Ok(PlannedChange::Add {
        region: Region::new(region)?,
        zone: zone.map(Zone::new).transpose()?,
        capacity: capacity.map_or(Ok(Capacity::ONE), parse_capacity)?,
    })
}

fn parse_node(text: &str) -> Result<NodeId, InvalidChange> {
    Ok(text.parse()?)
}

fn parse_capacity(text: &str) -> Result<Capacity, InvalidChange> {
    let hundredths = text.parse().map_err(|_| InvalidChange::Capacity)?;
    Capacity::new(hundredths).map_err(|_| InvalidChange::Capacity)
}

impl PlannedChange {
    /// The inputs of the tables after this change.
    fn applied_to(self, mut next: NextTables<'_>) -> Result<NextTables<'_>, OperatorRefusal> {
        let position = |node: NodeId| {
            let position = next.candidates.iter().position(|candidate| candidate.node == node);
            position.ok_or_else(|| OperatorRefusal::NotFound(format!("node {node} is not a member")))
        };
        match self {
            Self::Replicas(width) => next.width = width,
            Self::Capacity(node, capacity) => {
                let position = position(node)?;
                next.candidates[position].capacity = capacity;
            }
            Self::Remove(node) => {
                position(node)?;
                if next.candidates.len() == 1 {
                    return Err(OperatorRefusal::Conflict("the last member can't be removed".to_owned()));
                }
                return Ok(next.without(&BTreeSet::from([node])));
            }
            Self::Add { region, zone, capacity } => {
                // The new member's real id will get different slots, but about as many.
                let node = (1..).map(NodeId).find(|node| position(*node).is_err()).unwrap_or(NodeId(0));
                next.candidates.push(Candidate { node, region, zone, capacity });
            }
        }
        Ok(next)
    }
}

/// The keys and bytes in each slot: counted if this daemon is a replica, and estimated otherwise.
struct SlotContents {
    counted: BTreeMap<Slot, (u64, u64)>,
    sum: (u64, u64),
}

impl SlotContents {
    fn new(counted: BTreeMap<Slot, (u64, u64)>) -> Self {
        let sum = counted.values().fold((0, 0), |sum: (u64, u64), one| (sum.0.saturating_add(one.0), sum.1.saturating_add(one.1)));
        Self { counted, sum }
    }

    fn of(&self, slot: Slot) -> (u64, u64) {
        let estimated = || (self.share(self.sum.0, slot), self.share(self.sum.1, slot));
        self.counted.get(&slot).copied().unwrap_or_else(estimated)
    }

    /// Estimates a slot's content from `sum`, the total of the counted slots. The estimates are integers that differ by at most one and
    /// average out over many slots: half a key per slot becomes one key in every other slot.
    fn share(&self, sum: u64, slot: Slot) -> u64 {
        let slots = self.counted.len().max(1) as u128;
        let up_to = |slot: u128| u128::from(sum) * slot / slots;
        let number = u128::from(slot.number());
        u64::try_from(up_to(number + 1) - up_to(number)).unwrap_or(u64::MAX)
    }
}

impl AdminService {
    /// Plans a change in one of the short forms, such as `remove=NODE`.
    pub(crate) fn plan(&self, change: &str) -> Result<Value, OperatorRefusal> {
        let parsed: PlannedChange = change.parse().map_err(|error: InvalidChange| OperatorRefusal::Invalid(error.to_string()))?;
        let mut value = self.plan_of(parsed)?;
        value["change"] = change.into();
        Ok(value)
    }

    /// Plans the changes of a cluster file. `None` if they move no data.
    pub(crate) fn plan_of_file(&self, changes: &[FileChange]) -> Result<Option<Value>, OperatorRefusal> {
        let width = changes.iter().find_map(|change| match change {
            FileChange::WidthChanged { to, .. } => Some(*to),
            _ => None,
        });
        width.map(|width| self.plan_of(PlannedChange::Replicas(width))).transpose()
    }

    fn plan_of(&self, change: PlannedChange) -> Result<Value, OperatorRefusal> {
        let state = self.local.council.state();
        let class = &state.placement.eventual;
        let inputs = change.applied_to(self.local.council.next_tables(&state))?;
        let old = class.newest();
        let new = inputs.eventual();
        let contents = self.contents();
        let moves = plan(old, &new, |slot| contents.of(slot));
        let mut value = plan_value(&moves, &inputs.candidates, &state);
        value["epoch"] = class.epoch.0.into();
        value["replicas"] = json!({ "from": old.width(), "to": new.width() });
        value["slots_counted"] = contents.counted.len().into();
        value["slots_estimated"] = (usize::from(isochrone_ident::SLOTS) - contents.counted.len()).into();
        Ok(value)
    }

    /// Counts the keys and bytes of the slots that this daemon holds.
    fn contents(&self) -> SlotContents {
        let view = self.local.view.load();
        let mine = |slot: &Slot| view.placement.eventual.read_set(*slot).contains(self.local.id());
        let totals = |slot| {
            let totals = self.store.slot_totals(slot);
            (slot, (totals.keys, totals.bytes))
        };
        SlotContents::new(Slot::all().filter(mine).map(totals).collect())
    }
}

fn plan_value(moves: &Plan, candidates: &[Candidate], state: &ClusterState) -> Value {
    let region = |node: NodeId| {
        let new = candidates.iter().find(|candidate| candidate.node == node).map(|candidate| candidate.region.to_string());
        new.or_else(|| state.members.get(&node).map(|member| member.region.to_string()))
    };
    let name = |node: NodeId| if state.members.contains_key(&node) { node.to_string() } else { "(new)".to_owned() };
    let nodes: Vec<Value> = moves
        .nodes
        .iter()
        .map(|(&node, change)| json!({ "node": name(node), "region": region(node), "gains": change.gained, "loses": change.lost }))
        .collect();
    json!({ "slots_changed": moves.slots_changed, "moved": moves.moved, "total": moves.total, "nodes": nodes })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use isochrone_placement::{Amount, Class, SlotTable, compute};

    use super::*;

    fn candidate(node: u128) -> Candidate {
        Candidate { node: NodeId(node), region: Region::new("eu-west").expect("a region"), zone: None, capacity: Capacity::ONE }
    }

    #[test]
    fn short_forms_of_changes_parse_and_others_are_rejected() {
        let node = NodeId(7);
        let region = || Region::new("eu-west").expect("a region");
        assert_eq!(format!("remove={node}").parse(), Ok(PlannedChange::Remove(node)));
        assert_eq!(format!("capacity={node}:200").parse(), Ok(PlannedChange::Capacity(node, Capacity::new(200).expect("valid"))));
        assert_eq!("add=eu-west".parse(), Ok(PlannedChange::Add { region: region(), zone: None, capacity: Capacity::ONE }));
        let zone = Some(Zone::new("a").expect("a zone"));
        assert_eq!(
            "add=eu-west/a:50".parse(),
            Ok(PlannedChange::Add { region: region(), zone, capacity: Capacity::new(50).expect("valid") })
        );
        assert_eq!("replicas=5".parse(), Ok(PlannedChange::Replicas(5)));
        for wrong in
            ["", "remove", "remove=x", "capacity=1", &format!("capacity={node}:0"), "add=", "add=eu-west:0", "replicas=0", "replicas=8"]
        {
            assert!(wrong.parse::<PlannedChange>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn p5_a_change_is_made_to_the_members_or_refused() {
        let state = ClusterState::new(isochrone_ident::ClusterName::new("test").expect("a name"));
        let mut inputs = NextTables::new(&state, &isochrone_council::NoObservations);
        inputs.candidates = vec![candidate(1), candidate(3)];
        inputs = "add=ap".parse::<PlannedChange>().expect("a change").applied_to(inputs).expect("can be made");
        assert_eq!(inputs.candidates[2].node, NodeId(2), "an id that no member has");
        assert_matches!(PlannedChange::Remove(NodeId(9)).applied_to(inputs.clone()), Err(OperatorRefusal::NotFound(_)));
        for node in [2, 3] {
            inputs = PlannedChange::Remove(NodeId(node)).applied_to(inputs).expect("can be made");
        }
        assert_matches!(PlannedChange::Remove(NodeId(1)).applied_to(inputs), Err(OperatorRefusal::Conflict(_)));
    }

    #[test]
    fn p5_remote_slots_are_estimated_from_the_average_of_local_ones() {
        let counted: BTreeMap<Slot, (u64, u64)> = Slot::all().take(4).zip([(1, 1_000), (0, 0), (1, 3_000), (0, 0)]).collect();
        let contents = SlotContents::new(counted.clone());
        assert!(counted.iter().all(|(slot, held)| contents.of(*slot) == *held));
        let (keys, bytes) = Slot::all().skip(4).take(1_000).map(|slot| contents.of(slot)).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
        assert_eq!((keys, bytes), (500, 1_000_000));
        assert_eq!(SlotContents::new(BTreeMap::new()).of(Slot::all().last().expect("a slot")), (0, 0));
    }

    #[test]
    fn p5_a_plan_names_nodes_with_their_regions_and_new_ones_as_such() {
        let cluster = isochrone_ident::ClusterName::new("test").expect("a name");
        let state = ClusterState::new(cluster);
        let candidates = [candidate(1), candidate(2)];
        let table = compute(&candidates, &isochrone_placement::RegionWeights::default(), 2, Class::Eventual);
        let value = plan_value(&plan(&SlotTable::empty(), &table, |_| (1, 10)), &candidates, &state);
        assert_eq!(value["moved"], json!(Amount { slots: 8192, keys: 8192, bytes: 81_920 }));
        assert_eq!((&value["nodes"][0]["node"], &value["nodes"][0]["region"]), (&json!("(new)"), &json!("eu-west")));
    }
}
