//! The encoding of an object, in cluster format 3. Equal objects have equal bytes, so that replicas can compare their hashes (E6).
//!
//! ```text
//!   object   latest time, base, string, expiry, created, settled, writers, counter, number of elements, each: kind, name, element
//!   element  number of writes, each: dot, removed at, position, value
//!            number of runs, each: start, total, removed total, removed at, result
//! ```
//!
//! Numbers are LEB128. A time is 0, or one more than its distance below the latest time. A node is an index into the nodes that came
//! before it, followed by its 16 bytes if it is new.

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};

use super::collection::CollectionKind;
use super::element::{Dot, Element, FieldWrite, Run, Total};
use super::{Expiry, RedisObject};
use crate::Live;

struct Encoder<'a> {
    output: &'a mut Vec<u8>,
    latest: Hlc,
    nodes: Vec<NodeId>,
}

impl Encoder<'_> {
    fn number(&mut self, number: impl Into<u128>) {
        let mut number = number.into();
        while number >= 0x80 {
            self.output.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.output.push(number as u8);
    }

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    fn time(&mut self, time: Hlc) {
        self.number(if time == Hlc::ZERO { 0 } else { u128::from(self.latest.0.wrapping_sub(time.0)) + 1 });
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.output.extend_from_slice(bytes);
    }

    fn optional<T>(&mut self, value: Option<T>, encode: impl FnOnce(&mut Self, T)) {
        self.number(value.is_some());
        if let Some(value) = value {
            encode(self, value);
        }
    }

    fn dot(&mut self, Dot { at, node }: Dot) {
        self.time(at);
        let index = self.nodes.iter().position(|known| *known == node).unwrap_or(self.nodes.len());
        self.count(index);
        if index == self.nodes.len() {
            self.nodes.push(node);
            self.output.extend_from_slice(&node.0.to_be_bytes());
        }
    }

    fn total(&mut self, total: Total) {
        self.time(total.at);
        self.number(((total.integer << 1) ^ (total.integer >> 127)).cast_unsigned());
        self.number(total.float_bits.swap_bytes());
    }

    fn element(&mut self, element: &Element) {
        self.count(element.writes.len());
        for write in &element.writes {
            self.dot(write.dot);
            self.time(write.removed_at);
            self.time(write.position);
            self.bytes(&write.value);
        }
        self.count(element.runs.len());
        for run in &element.runs {
            self.dot(run.start);
            self.total(run.total);
            self.total(run.removed);
            self.time(run.removed_at);
            self.optional(run.result.as_ref(), |encoder, (bits, text)| {
                encoder.number(*bits);
                encoder.bytes(text);
            });
        }
    }
}

struct Decoder<'a> {
    input: &'a [u8],
    latest: Hlc,
    nodes: Vec<NodeId>,
}

impl<'a> Decoder<'a> {
    fn number<T: TryFrom<u128>>(&mut self) -> Option<T> {
        let mut number = 0;
        for shift in (0..128).step_by(7) {
            let byte = *self.input.split_off_first()?;
            number |= u128::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return T::try_from(number).ok();
            }
        }
        None
    }

    fn time(&mut self) -> Option<Hlc> {
        let Some(distance) = self.number::<u128>()?.checked_sub(1) else { return Some(Hlc::ZERO) };
        Some(Hlc(self.latest.0.wrapping_sub(u64::try_from(distance).ok()?)))
    }

    fn slice(&mut self) -> Option<&'a [u8]> {
        let length: usize = self.number()?;
        self.input.split_off(..length)
    }

    fn bytes(&mut self) -> Option<Bytes> {
        self.slice().map(Bytes::copy_from_slice)
    }

    fn optional<T>(&mut self, decode: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        if self.number::<u8>()? == 0 { Some(None) } else { decode(self).map(Some) }
    }

    /// Every item takes at least a byte, so a false count cannot cause a large allocation.
    fn list<T>(&mut self, mut decode: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count: usize = self.number()?;
        let mut items = Vec::with_capacity(count.min(16));
        for _ in 0..count {
            items.push(decode(self)?);
        }
        Some(items)
    }

    fn dot(&mut self) -> Option<Dot> {
        let (at, index) = (self.time()?, self.number::<usize>()?);
        if index == self.nodes.len() {
            self.nodes.push(NodeId(u128::from_be_bytes(self.input.split_off(..16)?.try_into().ok()?)));
        }
        Some(Dot { at, node: *self.nodes.get(index)? })
    }

    fn total(&mut self) -> Option<Total> {
        let (at, zigzag) = (self.time()?, self.number::<u128>()?);
        let integer = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        Some(Total { at, integer, float_bits: self.number::<u64>()?.swap_bytes() })
    }

    fn run(&mut self) -> Option<Run> {
        let (start, total, removed, removed_at) = (self.dot()?, self.total()?, self.total()?, self.time()?);
        let result = self.optional(|decoder| Some((decoder.number()?, decoder.bytes()?)))?;
        Some(Run { start, total, result, removed, removed_at })
    }

    fn write(&mut self) -> Option<FieldWrite> {
        Some(FieldWrite { dot: self.dot()?, removed_at: self.time()?, position: self.time()?, value: self.bytes()? })
    }

    fn element(&mut self) -> Option<Element> {
        let mut element = Element { writes: self.list(Self::write)?, runs: self.list(Self::run)? };
        element.normalize();
        Some(element)
    }

    fn string(&mut self) -> Option<Live> {
        let value = self.bytes()?;
        let content_type = self.optional(|decoder| std::str::from_utf8(decoder.slice()?).ok().map(Into::into))?;
        Some(Live { value, content_type, expires_at: None })
    }

    fn expiry(&mut self) -> Option<Expiry> {
        Some(Expiry { set: self.dot()?, deadline: self.optional(|decoder| decoder.number().map(WallMicros))? })
    }
}

impl RedisObject {
    /// Appends the object's encoding to `output`.
    pub fn encode(&self, output: &mut Vec<u8>) {
        let latest = self.writers().map(|(_, at)| at).fold(self.base.hlc, Hlc::max);
        let mut encoder = Encoder { output, latest, nodes: vec![NodeId(0)] };
        encoder.number(latest.0);
        encoder.dot(Dot::of(self.base));
        encoder.number(self.base.incarnation.0);
        encoder.optional(self.string.as_ref(), |encoder, live| {
            encoder.bytes(&live.value);
            encoder.optional(live.content_type.as_ref(), |encoder, content_type| encoder.bytes(content_type.as_bytes()));
        });
        encoder.optional(self.expiry, |encoder, expiry| {
            encoder.dot(expiry.set);
            encoder.optional(expiry.deadline, |encoder, deadline| encoder.number(deadline.0));
        });
        encoder.time(self.created);
        encoder.time(self.settled);
        encoder.count(self.writers.len());
        self.writers().for_each(|(node, at)| encoder.dot(Dot { at, node }));
        encoder.element(&self.counter);
        encoder.count(self.elements.len());
        self.elements.for_each(&mut |item| {
            encoder.number(item.kind as u8);
            encoder.bytes(&item.name);
            encoder.element(&item.element);
        });
    }

    /// Decodes what [`encode`](Self::encode) wrote. Returns `None` for anything else.
    #[must_use]
    pub fn decode(input: &[u8]) -> Option<Self> {
        let mut decoder = Decoder { input, latest: Hlc::ZERO, nodes: vec![NodeId(0)] };
        decoder.latest = Hlc(decoder.number()?);
        let (Dot { at: hlc, node }, incarnation) = (decoder.dot()?, Incarnation(decoder.number()?));
        let mut object = Self {
            base: Version { hlc, node, incarnation },
            string: decoder.optional(Decoder::string)?,
            expiry: decoder.optional(Decoder::expiry)?,
            created: decoder.time()?,
            settled: decoder.time()?,
            writers: decoder.list(|decoder| decoder.dot().map(|dot| (dot.node, dot.at)))?,
            counter: decoder.element()?,
            ..Self::default()
        };
        for _ in 0..decoder.number::<usize>()? {
            let kind = *CollectionKind::ALL.get(decoder.number::<usize>()?)?;
            object.elements.insert(kind, decoder.bytes()?, decoder.element()?);
        }
        (decoder.input.is_empty() && object.writers.is_sorted_by(|one, next| one.0 < next.0)).then_some(object)
    }
}
