//! The canonical encoding of a typed state. Equal states have equal bytes, so that replicas can compare their hashes (E6).
//!
//! ```text
//!   kind, floor, nodes (16 bytes each), actors (node index, life), lives, oldest first, each:
//!     first write (time, node index, incarnation), deadline, content:
//!       counter   per actor: index, revision, latest, p, n, claims
//!       set       heads per actor: index, dots, latest; members in order, each with its dots: actor index, number
//!       map       as a set, of elements; then per counter: name, parts, bases
//!       register  as a set, of values
//!       object    the bytes of `RedisObject::encode`. It is the only life of the kind `Value`, and the other fields are zero
//!       evicted   nothing. It is no life, and only its time counts
//! ```
//!
//! Everything is in ascending order. A node's id is written once, however many dots it issued. Within a life, times are encoded as offsets
//! from its first write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, Kind, NodeId, Version, WallMicros};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Typed;
use super::change::{Actor, ClaimId};
use super::counter::{ActorPart, CounterState, RemovalBase, RemovalBases, RequestClaim};
use super::delta::StateConflict;
use super::dots::{ActorHead, DottedMember, DottedSet, MemberDots};
use super::lives::{KeyLife, LifeContent};
use super::map::{CounterField, MapElement, MapFields};
use super::register::RegisterSibling;
use super::shared_map::SharedMap;
use crate::RedisObject;

#[derive(Serialize, Deserialize)]
struct WireState {
    kind: Kind,
    floor: u64,
    nodes: Vec<[u8; 16]>,
    actors: Vec<(u32, u64)>,
    lives: Vec<WireLife>,
}

#[derive(Serialize, Deserialize)]
struct WireLife {
    hlc: u64,
    node: u32,
    incarnation: u64,
    expires_at: Option<u64>,
    content: WireContent,
}

#[derive(Serialize, Deserialize)]
enum WireContent {
    Counter(Vec<WirePart>),
    Set(WireDots<Bytes>),
    Map(WireDots<MapElement>, Vec<WireField>),
    Register(WireDots<RegisterSibling>),
    /// Since cluster format 3.
    Object(Bytes),
    /// Since cluster format 8.
    Evicted,
}

#[derive(Serialize, Deserialize)]
struct WirePart {
    actor: u32,
    revision: u64,
    latest: i64,
    p: u64,
    n: u64,
    claims: Vec<([u8; 16], i64, i64, u64)>,
}

#[derive(Serialize, Deserialize)]
struct WireDots<M> {
    heads: Vec<(u32, u64, i64)>,
    members: WireMembers<M>,
}

/// Members in order, each with its dots.
#[derive(Deserialize)]
#[serde(from = "Vec<(M, Vec<(u32, u64)>)>")]
enum WireMembers<M> {
    Read(Vec<(M, Vec<(u32, u64)>)>),
    /// For serializing in place, without copying each member. Includes the state's actors.
    #[serde(skip)]
    Held(SharedMap<M, MemberDots>, Vec<Actor>),
}

impl<M> From<Vec<(M, Vec<(u32, u64)>)>> for WireMembers<M> {
    fn from(members: Vec<(M, Vec<(u32, u64)>)>) -> Self {
        Self::Read(members)
    }
}

impl<M: Serialize> Serialize for WireMembers<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (members, actors) = match self {
            Self::Read(members) => return members.serialize(serializer),
            Self::Held(members, actors) => (members, actors),
        };
        let mut sequence = serializer.serialize_seq(Some(members.len()))?;
        let mut plain = Vec::new();
        for (member, dots) in members.iter() {
            plain.clear();
            plain.extend(dots.iter().map(|(actor, counter)| (index_of(actors, actor), *counter)));
            sequence.serialize_element(&(member, &plain))?;
        }
        sequence.end()
    }
}

#[derive(Serialize, Deserialize)]
struct WireField {
    name: Bytes,
    parts: Vec<WirePart>,
    bases: Vec<(u32, u64, u64, u64)>,
}

/// The nodes and actors of a state, each once, in order.
struct ActorTable {
    nodes: Vec<NodeId>,
    actors: Vec<Actor>,
    /// The base time for offsets.
    origin: Hlc,
}

impl ActorTable {
    fn of(typed: &Typed) -> Self {
        let actors: BTreeSet<Actor> = typed.lives.values().flat_map(KeyLife::actors).collect();
        let nodes: BTreeSet<NodeId> = actors.iter().map(|actor| actor.node).chain(typed.lives.keys().map(|id| id.node)).collect();
        Self { nodes: nodes.into_iter().collect(), actors: actors.into_iter().collect(), origin: Hlc::ZERO }
    }

    fn node(&self, node: NodeId) -> u32 {
        index_of(&self.nodes, &node)
    }

    fn actor(&self, actor: &Actor) -> u32 {
        index_of(&self.actors, actor)
    }

    fn since(&self, hlc: Hlc) -> i64 {
        hlc.0.wrapping_sub(self.origin.0).cast_signed()
    }

    fn node_at(&self, at: u32) -> Result<NodeId, StateConflict> {
        usize::try_from(at).ok().and_then(|at| self.nodes.get(at)).copied().ok_or(StateConflict)
    }

    fn actor_at(&self, at: u32) -> Result<Actor, StateConflict> {
        usize::try_from(at).ok().and_then(|at| self.actors.get(at)).copied().ok_or(StateConflict)
    }

    fn after(&self, distance: i64) -> Hlc {
        Hlc(self.origin.0.wrapping_add(distance.cast_unsigned()))
    }
}

/// The index of an item in a sorted list. It cannot overflow, because a list of 2^32 items does not fit in memory.
fn index_of<T: Ord>(items: &[T], item: &T) -> u32 {
    u32::try_from(items.partition_point(|other| other < item)).unwrap_or(u32::MAX)
}

impl Serialize for Typed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        flatten(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Typed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let whole = WireState::deserialize(deserializer)?;
        build(whole).map_err(|StateConflict| serde::de::Error::custom("invalid state of a counter, set, map or register"))
    }
}

fn flatten(typed: &Typed) -> WireState {
    if let Some(object) = &typed.object {
        let mut bytes = Vec::with_capacity(object.bytes());
        object.encode(&mut bytes);
        let life = WireLife { hlc: 0, node: 0, incarnation: 0, expires_at: None, content: WireContent::Object(bytes.into()) };
        return WireState { kind: Kind::Value, floor: 0, nodes: Vec::new(), actors: Vec::new(), lives: vec![life] };
    }
    let mut table = ActorTable::of(typed);
    let mut lives = Vec::with_capacity(typed.lives.len());
    if typed.was_evicted() {
        lives.push(WireLife { hlc: typed.evicted.0, node: 0, incarnation: 0, expires_at: None, content: WireContent::Evicted });
    }
    for (id, life) in &typed.lives {
        table.origin = id.hlc;
        let content = flat_content(&life.content, &table);
        let expires_at = life.expires_at.map(|at| at.0);
        lives.push(WireLife { hlc: id.hlc.0, node: table.node(id.node), incarnation: id.incarnation.0, expires_at, content });
    }
    let nodes = table.nodes.iter().map(|node| node.0.to_be_bytes()).collect();
    let actors = table.actors.iter().map(|actor| (table.node(actor.node), actor.life)).collect();
    WireState { kind: typed.kind, floor: typed.floor.0, nodes, actors, lives }
}

fn flat_content(content: &LifeContent, table: &ActorTable) -> WireContent {
    match content {
        LifeContent::Counter(counter) => WireContent::Counter(flat_counter(counter, table)),
        LifeContent::Set(set) => WireContent::Set(flat_dots(set, table)),
        LifeContent::Map(fields) => {
            let counters = fields.counters.iter().map(|(name, field)| flat_field(name, field, table)).collect();
            WireContent::Map(flat_dots(&fields.elements, table), counters)
        }
        LifeContent::Register(values) => WireContent::Register(flat_dots(values, table)),
    }
}

fn flat_counter(counter: &CounterState, table: &ActorTable) -> Vec<WirePart> {
    let claim = |(id, claim): (ClaimId, RequestClaim)| (id.0.to_be_bytes(), table.since(claim.at), claim.amount, claim.revision);
    let part = |(actor, part): (Actor, ActorPart)| WirePart {
        actor: table.actor(&actor),
        revision: part.revision,
        latest: table.since(part.latest),
        p: part.p,
        n: part.n,
        claims: part.claims.into_iter().map(claim).collect(),
    };
    counter.parts().map(part).collect()
}

fn flat_dots<M: DottedMember>(dots: &DottedSet<M>, table: &ActorTable) -> WireDots<M> {
    let heads = dots.heads().iter().map(|(actor, head)| (table.actor(actor), head.dots, table.since(head.latest))).collect();
    WireDots { heads, members: WireMembers::Held(dots.dotted().clone(), table.actors.clone()) }
}

fn flat_field(name: &Bytes, field: &CounterField, table: &ActorTable) -> WireField {
    let bases = field.bases.iter().map(|(actor, base)| (table.actor(actor), base.revision, base.p, base.n)).collect();
    WireField { name: name.clone(), parts: flat_counter(&field.counter, table), bases }
}

fn build(whole: WireState) -> Result<Typed, StateConflict> {
    if let (Kind::Value, [WireLife { content: WireContent::Object(bytes), .. }]) = (whole.kind, &whole.lives[..]) {
        return RedisObject::decode(bytes).map(Typed::of_object).ok_or(StateConflict);
    }
    let nodes: Vec<NodeId> = whole.nodes.into_iter().map(|bytes| NodeId(u128::from_be_bytes(bytes))).collect();
    let mut table = ActorTable { nodes, actors: Vec::new(), origin: Hlc::ZERO };
    for (node, life) in whole.actors {
        let node = table.node_at(node)?;
        table.actors.push(Actor { node, life });
    }
    let mut lives = BTreeMap::new();
    let mut evicted = Hlc::ZERO;
    for life in whole.lives {
        if matches!(life.content, WireContent::Evicted) {
            evicted = Hlc(life.hlc.min(whole.floor));
            continue;
        }
        table.origin = Hlc(life.hlc);
        let id = Version { hlc: table.origin, node: table.node_at(life.node)?, incarnation: Incarnation(life.incarnation) };
        let content = build_content(life.content, &table)?;
        if content.kind() != whole.kind || lives.insert(id, KeyLife { expires_at: life.expires_at.map(WallMicros), content }).is_some() {
            return Err(StateConflict);
        }
    }
    if whole.kind == Kind::Value {
        Err(StateConflict)
    } else {
        Ok(Typed { kind: whole.kind, floor: Hlc(whole.floor), evicted, lives, object: None })
    }
}

fn build_content(plain: WireContent, table: &ActorTable) -> Result<LifeContent, StateConflict> {
    Ok(match plain {
        WireContent::Counter(parts) => LifeContent::Counter(build_counter(parts, table)?),
        WireContent::Set(set) => LifeContent::Set(build_dots(set, table)?),
        WireContent::Map(elements, plain) => {
            let mut counters = BTreeMap::new();
            for field in plain {
                let (name, field) = build_field(field, table)?;
                counters.insert(name, field);
            }
            LifeContent::Map(MapFields { elements: build_dots(elements, table)?, counters })
        }
        WireContent::Register(values) => LifeContent::Register(build_dots(values, table)?),
        WireContent::Object(_) | WireContent::Evicted => return Err(StateConflict),
    })
}

fn build_counter(parts: Vec<WirePart>, table: &ActorTable) -> Result<CounterState, StateConflict> {
    let mut counter = CounterState::default();
    for plain in parts {
        let claim = |(id, at, amount, revision): ([u8; 16], i64, i64, u64)| {
            (ClaimId(u128::from_be_bytes(id)), RequestClaim { at: table.after(at), amount, revision })
        };
        let claims = plain.claims.into_iter().map(claim).collect();
        let part = ActorPart { revision: plain.revision, latest: table.after(plain.latest), p: plain.p, n: plain.n, claims };
        counter.put(table.actor_at(plain.actor)?, &part)?;
    }
    Ok(counter)
}

fn build_dots<M: DottedMember>(plain: WireDots<M>, table: &ActorTable) -> Result<DottedSet<M>, StateConflict> {
    let mut heads = BTreeMap::new();
    for (actor, dots, latest) in plain.heads {
        heads.insert(table.actor_at(actor)?, ActorHead { dots, latest: table.after(latest) });
    }
    let WireMembers::Read(read) = plain.members else { return Err(StateConflict) };
    let mut members = Vec::with_capacity(read.len());
    for (member, of_member) in read {
        let mut dots = Vec::with_capacity(of_member.len());
        for (actor, counter) in of_member {
            dots.push((table.actor_at(actor)?, counter));
        }
        members.push((member, dots));
    }
    DottedSet::new(heads, members)
}

fn build_field(plain: WireField, table: &ActorTable) -> Result<(Bytes, CounterField), StateConflict> {
    let mut bases = RemovalBases::new();
    for (actor, revision, p, n) in plain.bases {
        bases.insert(table.actor_at(actor)?, RemovalBase { revision, p, n });
    }
    Ok((plain.name, CounterField { counter: build_counter(plain.parts, table)?, bases }))
}
