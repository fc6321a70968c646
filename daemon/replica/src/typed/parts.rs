//! The [parts](crate::parts) of a counter, set, map or register.
//!
//! Parts refer to their life, and members to their actors, by index. So all of them change when a life begins or ends, or when an actor
//! writes for the first time.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::Version;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Typed;
use super::change::{Actor, ClaimId};
use super::counter::{ActorPart, CounterState, RemovalBases};
use super::lives::{KeyLife, LifeContent};
use super::map::{CounterField, MapElement, MapFields};
use super::register::RegisterSibling;
use crate::parts::PartVisitor;

/// A part is named by the index of its life, followed by this. Variants are stored by index, and a field sorts before its claims.
#[derive(Serialize, Deserialize)]
enum PartName {
    /// Its value is the dots.
    Member(Bytes),
    /// Its value is the dots.
    CounterMarker(Bytes),
    /// Its value is the dots and the field's value.
    FieldValue(Bytes, Version),
    /// Its value is the dots, the content type and the body.
    Sibling(Version),
    /// Its value is the actors' parts without their claims, and the removal bases.
    CounterField(Bytes),
    /// Its value is the claim. It has no field name if the key is a counter.
    Claim(Option<Bytes>, Actor, ClaimId),
}

/// Encodes the parts of one life.
struct PartEncoder<'a> {
    life: usize,
    visit: PartVisitor<'a>,
}

impl PartEncoder<'_> {
    fn emit(&mut self, name: PartName, value: impl Serialize) {
        (self.visit)(&encode(&(self.life, name)), &encode(&value));
    }

    fn claims(&mut self, field: Option<&Bytes>, counter: &CounterState, other: Option<&CounterState>) {
        for (id, actor, claim) in counter.claims() {
            if other.and_then(|other| other.claim(&actor, &id)) != Some(&claim) {
                self.emit(PartName::Claim(field.cloned(), actor, id), claim);
            }
        }
    }

    fn fields(&mut self, fields: &MapFields, other: Option<&MapFields>) {
        fields.elements.visit_members_not_in(other.map(|other| &other.elements), &mut |element, dots| match element {
            MapElement::Counter(name) => self.emit(PartName::CounterMarker(name.clone()), dots),
            MapElement::Value { name, version, value } => self.emit(PartName::FieldValue(name.clone(), *version), (dots, value)),
        });
        for (name, field) in &fields.counters {
            let others = other.and_then(|other| other.counters.get(name));
            if others != Some(field) {
                let parts = Vec::from_iter(field.counter.without_claims().parts());
                self.emit(PartName::CounterField(name.clone()), (parts, &field.bases));
                self.claims(Some(name), &field.counter, others.map(|others| &others.counter));
            }
        }
    }

    fn content(&mut self, content: &LifeContent, other: Option<&LifeContent>) {
        match content {
            LifeContent::Counter(counter) => self.claims(None, counter, other.and_then(LifeContent::counter)),
            LifeContent::Map(fields) => self.fields(fields, other.and_then(LifeContent::fields)),
            LifeContent::Set(set) => {
                let other = if let Some(LifeContent::Set(other)) = other { Some(other) } else { None };
                set.visit_members_not_in(other, &mut |member, dots| self.emit(PartName::Member(member.clone()), dots));
            }
            LifeContent::Register(values) => {
                let other = if let Some(LifeContent::Register(other)) = other { Some(other) } else { None };
                values.visit_members_not_in(other, &mut |sibling, dots| {
                    self.emit(PartName::Sibling(sibling.version), (dots, &sibling.content_type, &sibling.value));
                });
            }
        }
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing these types into a Vec cannot fail")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

impl LifeContent {
    fn head(&self) -> Self {
        match self {
            Self::Counter(counter) => Self::Counter(counter.without_claims()),
            Self::Set(set) => Self::Set(set.without_members()),
            Self::Map(fields) => Self::Map(MapFields { elements: fields.elements.without_members(), ..MapFields::default() }),
            Self::Register(values) => Self::Register(values.without_members()),
        }
    }

    fn part_count(&self) -> usize {
        match self {
            Self::Counter(counter) => counter.claim_count(),
            Self::Set(set) => set.len(),
            Self::Map(map) => map.elements.len() + map.counters.values().map(|field| 1 + field.counter.claim_count()).sum::<usize>(),
            Self::Register(values) => values.len(),
        }
    }

    fn add_part(&mut self, name: PartName, value: &[u8]) -> Option<()> {
        match (self, name) {
            (Self::Set(set), PartName::Member(member)) => set.restore(member, decode(value)?),
            (Self::Map(map), PartName::CounterMarker(name)) => map.elements.restore(MapElement::Counter(name), decode(value)?),
            (Self::Map(map), PartName::FieldValue(name, version)) => {
                let (dots, value) = decode(value)?;
                map.elements.restore(MapElement::Value { name, version, value }, dots)
            }
            (Self::Register(values), PartName::Sibling(version)) => {
                let (dots, content_type, value): (_, Option<Arc<str>>, _) = decode(value)?;
                values.restore(RegisterSibling { version, content_type, value }, dots)
            }
            (Self::Map(map), PartName::CounterField(name)) => {
                let (parts, bases): (Vec<(Actor, ActorPart)>, RemovalBases) = decode(value)?;
                let mut counter = CounterState::default();
                for (actor, part) in parts {
                    counter.put(actor, &part).ok()?;
                }
                map.counters.insert(name, CounterField { counter, bases });
                Some(())
            }
            (Self::Map(map), PartName::Claim(Some(field), actor, id)) => {
                map.counters.get_mut(&field)?.counter.restore_claim(&actor, id, decode(value)?)
            }
            (Self::Counter(counter), PartName::Claim(None, actor, id)) => counter.restore_claim(&actor, id, decode(value)?),
            _ => None,
        }
    }
}

impl Typed {
    pub(crate) fn head(&self) -> Self {
        let lives = self.lives.iter().map(|(id, life)| (*id, KeyLife { expires_at: life.expires_at, content: life.content.head() }));
        Self { lives: lives.collect(), object: self.object.as_ref().map(|object| Box::new(object.head())), ..*self }
    }

    /// The number of parts, without a string.
    pub(crate) fn part_count(&self) -> usize {
        match &self.object {
            Some(object) => object.element_count(),
            None => self.lives.values().map(|life| life.content.part_count()).sum(),
        }
    }

    pub(crate) fn visit_parts_not_in(&self, other: Option<&Self>, visit: PartVisitor<'_>) {
        if let Some(object) = &self.object {
            return object.visit_elements_not_in(other.and_then(Self::as_object), visit);
        }
        let comparable = other.filter(|other| other.lives.keys().eq(self.lives.keys()));
        for (index, (id, life)) in self.lives.iter().enumerate() {
            let others = comparable.and_then(|other| other.lives.get(id));
            PartEncoder { life: index, visit }.content(&life.content, others.map(|others| &others.content));
        }
    }

    pub(crate) fn add_part(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        if let Some(object) = &mut self.object {
            return object.add_part(name, value);
        }
        let (life, name): (usize, PartName) = decode(name)?;
        self.lives.values_mut().nth(life)?.content.add_part(name, value)
    }
}
