//! The bytes of a typed state: for one state one sequence of bytes, so that replicas can compare sums of them (E6).
//!
//! ```text
//!   kind, floor, nodes (16 bytes each), actors (node's place, life), lives, oldest first, each:
//!     first write (time, node's place, incarnation), deadline, content:
//!       counter   per actor: place, revision, latest, p, n, claims
//!       set       heads per actor: place, dots, latest; members in order, each with its dots: actor's place, number
//!       map       as a set, of elements; then per counter: name, parts, bases
//!       register  as a set, of values
//! ```
//!
//! Everything is in ascending order, so a node's id is written once, however many dots it gave out. Times but the first of a life are told as
//! the distance to it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, Kind, NodeId, Version, WallMicros};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Typed;
use super::change::{Actor, ClaimId};
use super::counter::{ActorPart, CounterState, RemovalBase, RemovalBases, RequestClaim};
use super::delta::StateClash;
use super::dots::{ActorHead, DottedMember, DottedSet, MemberDots};
use super::lives::{KeyLife, LifeContent};
use super::map::{CounterField, MapElement, MapFields};
use super::register::RegisterSibling;
use super::shared_map::SharedMap;

#[derive(Serialize, Deserialize)]
struct WholeState {
    kind: Kind,
    floor: u64,
    nodes: Vec<[u8; 16]>,
    actors: Vec<(u32, u64)>,
    lives: Vec<OneLife>,
}

#[derive(Serialize, Deserialize)]
struct OneLife {
    hlc: u64,
    node: u32,
    incarnation: u64,
    expires_at: Option<u64>,
    content: PlainContent,
}

#[derive(Serialize, Deserialize)]
enum PlainContent {
    Counter(Vec<PlainPart>),
    Set(PlainDots<Bytes>),
    Map(PlainDots<MapElement>, Vec<PlainField>),
    Register(PlainDots<RegisterSibling>),
}

#[derive(Serialize, Deserialize)]
struct PlainPart {
    actor: u32,
    revision: u64,
    latest: i64,
    p: u64,
    n: u64,
    claims: Vec<([u8; 16], i64, i64, u64)>,
}

#[derive(Serialize, Deserialize)]
struct PlainDots<M> {
    heads: Vec<(u32, u64, i64)>,
    members: PlainMembers<M>,
}

/// Members in order, each with its dots.
#[derive(Deserialize)]
#[serde(from = "Vec<(M, Vec<(u32, u64)>)>")]
enum PlainMembers<M> {
    Read(Vec<(M, Vec<(u32, u64)>)>),
    /// To be written from where they are, without a copy of each; with the state's actors.
    #[serde(skip)]
    Held(SharedMap<M, MemberDots>, Vec<Actor>),
}

impl<M> From<Vec<(M, Vec<(u32, u64)>)>> for PlainMembers<M> {
    fn from(members: Vec<(M, Vec<(u32, u64)>)>) -> Self {
        Self::Read(members)
    }
}

impl<M: Serialize> Serialize for PlainMembers<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (members, actors) = match self {
            Self::Read(members) => return members.serialize(serializer),
            Self::Held(members, actors) => (members, actors),
        };
        let mut sequence = serializer.serialize_seq(Some(members.len()))?;
        let mut plain = Vec::new();
        for (member, dots) in members.iter() {
            plain.clear();
            plain.extend(dots.iter().map(|(actor, counter)| (place(actors, actor), *counter)));
            sequence.serialize_element(&(member, &plain))?;
        }
        sequence.end()
    }
}

#[derive(Serialize, Deserialize)]
struct PlainField {
    name: Bytes,
    parts: Vec<PlainPart>,
    bases: Vec<(u32, u64, u64, u64)>,
}

/// The nodes and actors of a state, each once, in order.
struct ActorTable {
    nodes: Vec<NodeId>,
    actors: Vec<Actor>,
    /// The time that the others are told by.
    origin: Hlc,
}

impl ActorTable {
    fn of(typed: &Typed) -> Self {
        let actors: BTreeSet<Actor> = typed.lives.values().flat_map(KeyLife::actors).collect();
        let nodes: BTreeSet<NodeId> = actors.iter().map(|actor| actor.node).chain(typed.lives.keys().map(|id| id.node)).collect();
        Self { nodes: nodes.into_iter().collect(), actors: actors.into_iter().collect(), origin: Hlc::ZERO }
    }

    fn node(&self, node: NodeId) -> u32 {
        place(&self.nodes, &node)
    }

    fn actor(&self, actor: &Actor) -> u32 {
        place(&self.actors, actor)
    }

    fn since(&self, hlc: Hlc) -> i64 {
        hlc.0.wrapping_sub(self.origin.0).cast_signed()
    }

    fn node_at(&self, at: u32) -> Result<NodeId, StateClash> {
        usize::try_from(at).ok().and_then(|at| self.nodes.get(at)).copied().ok_or(StateClash)
    }

    fn actor_at(&self, at: u32) -> Result<Actor, StateClash> {
        usize::try_from(at).ok().and_then(|at| self.actors.get(at)).copied().ok_or(StateClash)
    }

    fn after(&self, distance: i64) -> Hlc {
        Hlc(self.origin.0.wrapping_add(distance.cast_unsigned()))
    }
}

/// The place of an item that is in the list. A list of 2^32 does not fit into memory.
fn place<T: Ord>(items: &[T], item: &T) -> u32 {
    u32::try_from(items.partition_point(|other| other < item)).unwrap_or(u32::MAX)
}

impl Serialize for Typed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        flatten(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Typed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let whole = WholeState::deserialize(deserializer)?;
        build(whole).map_err(|StateClash| serde::de::Error::custom("a typed state that no daemon can have made"))
    }
}

fn flatten(typed: &Typed) -> WholeState {
    let mut places = ActorTable::of(typed);
    let mut lives = Vec::with_capacity(typed.lives.len());
    for (id, life) in &typed.lives {
        places.origin = id.hlc;
        let content = flat_content(&life.content, &places);
        let expires_at = life.expires_at.map(|at| at.0);
        lives.push(OneLife { hlc: id.hlc.0, node: places.node(id.node), incarnation: id.incarnation.0, expires_at, content });
    }
    let nodes = places.nodes.iter().map(|node| node.0.to_be_bytes()).collect();
    let actors = places.actors.iter().map(|actor| (places.node(actor.node), actor.life)).collect();
    WholeState { kind: typed.kind, floor: typed.floor.0, nodes, actors, lives }
}

fn flat_content(content: &LifeContent, places: &ActorTable) -> PlainContent {
    match content {
        LifeContent::Counter(counter) => PlainContent::Counter(flat_counter(counter, places)),
        LifeContent::Set(set) => PlainContent::Set(flat_dots(set, places)),
        LifeContent::Map(fields) => {
            let counters = fields.counters.iter().map(|(name, field)| flat_field(name, field, places)).collect();
            PlainContent::Map(flat_dots(&fields.elements, places), counters)
        }
        LifeContent::Register(values) => PlainContent::Register(flat_dots(values, places)),
    }
}

fn flat_counter(counter: &CounterState, places: &ActorTable) -> Vec<PlainPart> {
    let claim = |(id, claim): (ClaimId, RequestClaim)| (id.0.to_be_bytes(), places.since(claim.at), claim.amount, claim.revision);
    let part = |(actor, part): (Actor, ActorPart)| PlainPart {
        actor: places.actor(&actor),
        revision: part.revision,
        latest: places.since(part.latest),
        p: part.p,
        n: part.n,
        claims: part.claims.into_iter().map(claim).collect(),
    };
    counter.parts().map(part).collect()
}

fn flat_dots<M: DottedMember>(dots: &DottedSet<M>, places: &ActorTable) -> PlainDots<M> {
    let heads = dots.heads().iter().map(|(actor, head)| (places.actor(actor), head.dots, places.since(head.latest))).collect();
    PlainDots { heads, members: PlainMembers::Held(dots.dotted().clone(), places.actors.clone()) }
}

fn flat_field(name: &Bytes, field: &CounterField, places: &ActorTable) -> PlainField {
    let bases = field.bases.iter().map(|(actor, base)| (places.actor(actor), base.revision, base.p, base.n)).collect();
    PlainField { name: name.clone(), parts: flat_counter(&field.counter, places), bases }
}

fn build(whole: WholeState) -> Result<Typed, StateClash> {
    let nodes: Vec<NodeId> = whole.nodes.into_iter().map(|bytes| NodeId(u128::from_be_bytes(bytes))).collect();
    let mut places = ActorTable { nodes, actors: Vec::new(), origin: Hlc::ZERO };
    for (node, life) in whole.actors {
        let node = places.node_at(node)?;
        places.actors.push(Actor { node, life });
    }
    let mut lives = BTreeMap::new();
    for life in whole.lives {
        places.origin = Hlc(life.hlc);
        let id = Version { hlc: places.origin, node: places.node_at(life.node)?, incarnation: Incarnation(life.incarnation) };
        let content = build_content(life.content, &places)?;
        if content.kind() != whole.kind || lives.insert(id, KeyLife { expires_at: life.expires_at.map(WallMicros), content }).is_some() {
            return Err(StateClash);
        }
    }
    if whole.kind == Kind::Value { Err(StateClash) } else { Ok(Typed { kind: whole.kind, floor: Hlc(whole.floor), lives }) }
}

fn build_content(plain: PlainContent, places: &ActorTable) -> Result<LifeContent, StateClash> {
    Ok(match plain {
        PlainContent::Counter(parts) => LifeContent::Counter(build_counter(parts, places)?),
        PlainContent::Set(set) => LifeContent::Set(build_dots(set, places)?),
        PlainContent::Map(elements, plain) => {
            let mut counters = BTreeMap::new();
            for field in plain {
                let (name, field) = build_field(field, places)?;
                counters.insert(name, field);
            }
            LifeContent::Map(MapFields { elements: build_dots(elements, places)?, counters })
        }
        PlainContent::Register(values) => LifeContent::Register(build_dots(values, places)?),
    })
}

fn build_counter(parts: Vec<PlainPart>, places: &ActorTable) -> Result<CounterState, StateClash> {
    let mut counter = CounterState::default();
    for plain in parts {
        let claim = |(id, at, amount, revision): ([u8; 16], i64, i64, u64)| {
            (ClaimId(u128::from_be_bytes(id)), RequestClaim { at: places.after(at), amount, revision })
        };
        let claims = plain.claims.into_iter().map(claim).collect();
        let part = ActorPart { revision: plain.revision, latest: places.after(plain.latest), p: plain.p, n: plain.n, claims };
        counter.put(places.actor_at(plain.actor)?, &part)?;
    }
    Ok(counter)
}

fn build_dots<M: DottedMember>(plain: PlainDots<M>, places: &ActorTable) -> Result<DottedSet<M>, StateClash> {
    let mut heads = BTreeMap::new();
    for (actor, dots, latest) in plain.heads {
        heads.insert(places.actor_at(actor)?, ActorHead { dots, latest: places.after(latest) });
    }
    let PlainMembers::Read(read) = plain.members else { return Err(StateClash) };
    let mut members = Vec::with_capacity(read.len());
    for (member, of_member) in read {
        let mut dots = Vec::with_capacity(of_member.len());
        for (actor, counter) in of_member {
            dots.push((places.actor_at(actor)?, counter));
        }
        members.push((member, dots));
    }
    DottedSet::new(heads, members)
}

fn build_field(plain: PlainField, places: &ActorTable) -> Result<(Bytes, CounterField), StateClash> {
    let mut bases = RemovalBases::new();
    for (actor, revision, p, n) in plain.bases {
        bases.insert(places.actor_at(actor)?, RemovalBase { revision, p, n });
    }
    Ok((plain.name, CounterField { counter: build_counter(plain.parts, places)?, bases }))
}
