//! The encoding of an object, in cluster format 3. Equal objects have equal bytes, so that replicas can compare their hashes (E6).
//!
//! ```text
//!   object   time and node of the latest write, body
//!   body     mask of parts, created, [base], [string], [expiry], [settled], [writers], [counter], [number of elements, each: kind, name, element]
//!            since cluster format 4: [second mask, [seen expiry], [latest delete], [received], [a time that only 0.5.0 writes]]
//!            since cluster format 8, the second mask also says whether the base is an eviction, and whether the string is remote,
//!            and [evictors], [cache options] come last
//!   options  number of tags, each: 8 bytes; stale window; time of the fill or 0; latest deadline or 0
//!   element  twice the number of writes, plus 1 if it has runs
//!            each write: dot, [removed at], [position], value
//!            [number of runs, each: start, total, [removed total, removed at], [result]]
//! ```
//!
//! Numbers are LEB128. A time is 0, or one more than its distance below the latest time. A dot is a time and a number: two flags for the
//! optional parts that follow, below an index into the nodes so far, which start with the latest. A new node is followed by its 16 bytes.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};

use super::cached_value::{CacheOptions, TagHash};
use super::collection::CollectionKind;
use super::element::{Dot, Element, FieldWrite, Run, Total};
use super::{Expiry, NodeTimes, RedisObject};
use crate::Live;

const NO_FLAGS: [bool; 2] = [false; 2];
/// Starts the short form of a packed counter. No mask of parts has this bit.
const PACKED_COUNTER: u8 = 1 << 7;
/// Starts that of an eviction.
const PACKED_EVICTION: u8 = PACKED_COUNTER + 1;

struct Encoder<'a> {
    output: &'a mut Vec<u8>,
    latest: Dot,
    /// The other nodes so far.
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
        self.number(if time == Hlc::ZERO { 0 } else { u128::from(self.latest.at.0.wrapping_sub(time.0)) + 1 });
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

    fn dot(&mut self, Dot { at, node }: Dot, flags: [bool; 2]) {
        self.time(at);
        let other = (node != self.latest.node).then(|| self.nodes.iter().position(|known| *known == node).unwrap_or(self.nodes.len()));
        self.count(other.map_or(0, |index| index + 1) << 2 | usize::from(flags[1]) << 1 | usize::from(flags[0]));
        if other == Some(self.nodes.len()) {
            self.nodes.push(node);
            self.output.extend_from_slice(&node.0.to_be_bytes());
        }
    }

    fn expiry(&mut self, Expiry { set, deadline }: Expiry) {
        self.dot(set, [deadline.is_some(), false]);
        if let Some(deadline) = deadline {
            self.number(deadline.0);
        }
    }

    fn writers(&mut self, writers: &[(NodeId, Hlc)]) {
        self.count(writers.len());
        for &(node, at) in writers {
            self.dot(Dot { at, node }, NO_FLAGS);
        }
    }

    fn cache_options(&mut self, options: &CacheOptions) {
        self.count(options.tags.len());
        for tag in &options.tags {
            self.output.extend_from_slice(&tag.0.to_le_bytes());
        }
        self.number(options.stale_window_ms);
        self.time(options.filled_at.unwrap_or_default());
        self.number(options.deadline_max.map_or(0, |at| at.0));
    }

    fn signed(&mut self, number: i128) {
        self.number(((number << 1) ^ (number >> 127)).cast_unsigned());
    }

    fn total(&mut self, total: Total) {
        self.time(total.at);
        self.signed(total.integer);
        self.number(total.float_bits.swap_bytes());
    }

    fn element(&mut self, element: &Element) {
        self.count(element.writes.len() << 1 | usize::from(!element.runs.is_empty()));
        for write in &element.writes {
            let flags = [write.removed_at != Hlc::ZERO, write.position != write.dot.at];
            self.dot(write.dot, flags);
            [write.removed_at, write.position].into_iter().zip(flags).filter(|(_, is_set)| *is_set).for_each(|(time, _)| self.time(time));
            self.bytes(&write.value);
        }
        if !element.runs.is_empty() {
            self.count(element.runs.len());
        }
        for run in &element.runs {
            let was_removed = (run.removed, run.removed_at) != Default::default();
            self.dot(run.start, [was_removed, run.result.is_some()]);
            self.total(run.total);
            if was_removed {
                self.total(run.removed);
                self.time(run.removed_at);
            }
            if let Some((bits, text)) = &run.result {
                self.number(*bits);
                self.bytes(text);
            }
        }
    }
}

struct Decoder<'a> {
    input: &'a [u8],
    latest: Dot,
    /// The other nodes so far.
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
        Some(Hlc(self.latest.at.0.wrapping_sub(u64::try_from(distance).ok()?)))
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

    /// Decodes an optional part, or returns its default.
    fn part<T: Default>(&mut self, is_present: bool, decode: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        if is_present { decode(self) } else { Some(T::default()) }
    }

    /// Every item takes at least a byte, so a false count cannot cause a large allocation.
    fn list<T>(&mut self, count: usize, mut decode: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::with_capacity(count.min(16));
        for _ in 0..count {
            items.push(decode(self)?);
        }
        Some(items)
    }

    fn node(&mut self) -> Option<NodeId> {
        Some(NodeId(u128::from_be_bytes(self.input.split_off(..16)?.try_into().ok()?)))
    }

    fn dot(&mut self) -> Option<(Dot, [bool; 2])> {
        let (at, number) = (self.time()?, self.number::<usize>()?);
        let node = match (number >> 2).checked_sub(1) {
            None => self.latest.node,
            Some(index) if index == self.nodes.len() => self.node().inspect(|node| self.nodes.push(*node))?,
            Some(index) => *self.nodes.get(index)?,
        };
        Some((Dot { at, node }, [number & 1 != 0, number & 2 != 0]))
    }

    fn signed(&mut self) -> Option<i128> {
        self.number::<u128>().map(|zigzag| (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    fn total(&mut self) -> Option<Total> {
        Some(Total { at: self.time()?, integer: self.signed()?, float_bits: self.number::<u64>()?.swap_bytes() })
    }

    fn run(&mut self) -> Option<Run> {
        let ((start, [was_removed, has_result]), total) = (self.dot()?, self.total()?);
        let (removed, removed_at) = self.part(was_removed, |decoder| decoder.total().zip(decoder.time()))?;
        let result = self.part(has_result, |decoder| Some(Some((decoder.number()?, decoder.bytes()?))))?;
        Some(Run { start, total, result, removed, removed_at })
    }

    fn write(&mut self) -> Option<FieldWrite> {
        let (dot, [was_removed, has_position]) = self.dot()?;
        let (removed_at, position) = (self.part(was_removed, Self::time)?, if has_position { self.time()? } else { dot.at });
        Some(FieldWrite { dot, removed_at, position, value: self.bytes()? })
    }

    fn element(&mut self) -> Option<Element> {
        let counts: usize = self.number()?;
        let (writes, runs) = (self.list(counts >> 1, Self::write)?, self.part(counts & 1 != 0, Self::number)?);
        let mut element = Element { writes, runs: self.list(runs, Self::run)? };
        element.normalize();
        Some(element)
    }

    fn base(&mut self) -> Option<Version> {
        let (Dot { at: hlc, node }, _) = self.dot()?;
        Some(Version { hlc, node, incarnation: Incarnation(self.number()?) })
    }

    fn writers(&mut self) -> Option<Vec<(NodeId, Hlc)>> {
        let count = self.number()?;
        self.list(count, |decoder| decoder.dot().map(|(dot, _)| (dot.node, dot.at)))
    }

    fn string(&mut self) -> Option<Live> {
        let value = self.bytes()?;
        let content_type = self.optional(|decoder| std::str::from_utf8(decoder.slice()?).ok().map(Into::into))?;
        Some(Live { value, content_type, expires_at: None })
    }

    fn cache_options(&mut self) -> Option<Arc<CacheOptions>> {
        let length = self.number::<usize>()?.checked_mul(size_of::<TagHash>())?;
        let (tags, _) = self.input.split_off(..length)?.as_chunks();
        Some(Arc::new(CacheOptions {
            tags: tags.iter().map(|bytes| TagHash(u64::from_le_bytes(*bytes))).collect(),
            stale_window_ms: self.number()?,
            filled_at: Some(self.time()?).filter(|at| *at != Hlc::ZERO),
            deadline_max: Some(WallMicros(self.number()?)).filter(|at| at.0 != 0),
        }))
    }

    fn expiry(&mut self) -> Option<Expiry> {
        let (set, [has_deadline, _]) = self.dot()?;
        Some(Expiry { set, deadline: self.part(has_deadline, |decoder| Some(Some(WallMicros(decoder.number()?))))? })
    }
}

/// What the times of an element that is encoded on its own are relative to.
const NO_WRITE: Dot = Dot { at: Hlc::ZERO, node: NodeId(0) };

/// Encodes one element. The ids of `nodes` are left out.
pub(super) fn encode_element(element: &Element, nodes: Vec<NodeId>, output: &mut Vec<u8>) {
    Encoder { output, latest: NO_WRITE, nodes }.element(element);
}

/// Decodes what [`encode_element`] wrote with the same nodes.
pub(super) fn decode_element(input: &[u8], nodes: Vec<NodeId>) -> Option<Element> {
    let mut decoder = Decoder { input, latest: NO_WRITE, nodes };
    let element = decoder.element()?;
    decoder.input.is_empty().then_some(element)
}

fn mask_of(parts: &[bool]) -> u16 {
    parts.iter().rfold(0, |mask, is_present| mask << 1 | u16::from(*is_present))
}

/// The only run of a counter that one node has created and incremented by integers.
fn sole_run(latest: Dot, created: Hlc, integer: i128) -> Run {
    let total = Total { at: latest.at, integer, float_bits: 0 };
    Run { start: Dot { at: created, ..latest }, total, result: None, removed: Total::default(), removed_at: Hlc::ZERO }
}

impl RedisObject {
    /// Like [`encode_body`](Self::encode_body), but shorter for an eviction, and for a counter with one writer. It is for memory
    /// only, and may change between releases.
    pub fn pack(&self, version: Version, output: &mut Vec<u8>) {
        let Self { base, string, expiry, created, counter: Element { writes, runs }, elements, writers, settled, .. } = self;
        let latest = Dot::of(version);
        if self.is_evicted && *self == Self::eviction(base.hlc.previous(), version) {
            output.push(PACKED_EVICTION);
            return Encoder { output, latest, nodes: Vec::new() }.time(base.hlc.previous());
        }
        let has_only_runs = (*expiry, *settled) == Default::default()
            && *base == Version { hlc: base.hlc, ..Version::default() }
            && string.is_none()
            && writes.is_empty()
            && elements.len() == 0
            && self.second_mask() == 0;
        match &runs[..] {
            [run]
                if has_only_runs && writers[..] == [(latest.node, latest.at)] && *run == sole_run(latest, *created, run.total.integer) =>
            {
                output.push(PACKED_COUNTER);
                let mut encoder = Encoder { output, latest, nodes: Vec::new() };
                encoder.time(base.hlc);
                encoder.time(*created);
                encoder.signed(run.total.integer);
            }
            _ => self.encode_body(version, output),
        }
    }

    /// Decodes what [`pack`](Self::pack) wrote with the same version.
    #[must_use]
    pub fn unpack(version: Version, input: &[u8]) -> Option<Self> {
        let [form @ (PACKED_COUNTER | PACKED_EVICTION), input @ ..] = input else { return Self::decode_body(version, input) };
        let mut decoder = Decoder { input, latest: Dot::of(version), nodes: Vec::new() };
        if *form == PACKED_EVICTION {
            return Some(Self::eviction(decoder.time()?, version));
        }
        let base = Version { hlc: decoder.time()?, ..Version::default() };
        let created = decoder.time()?;
        let counter = Element { writes: Vec::new(), runs: vec![sole_run(decoder.latest, created, decoder.signed()?)] };
        Some(Self { base, created, counter, writers: [(version.node, version.hlc)].into(), ..Self::default() })
    }

    /// Appends the object's encoding to `output`.
    pub fn encode(&self, output: &mut Vec<u8>) {
        let version = self.version();
        output.extend_from_slice(&version.hlc.0.to_be_bytes());
        output.extend_from_slice(&version.node.0.to_be_bytes());
        self.encode_body(version, output);
    }

    /// Like [`encode`](Self::encode), for a caller that keeps the object's version itself.
    pub fn encode_body(&self, version: Version, output: &mut Vec<u8>) {
        let mut encoder = Encoder { output, latest: Dot::of(version), nodes: Vec::new() };
        let parts @ [has_base, _, _, has_settled, has_writers, has_counter, has_elements] = [
            self.base != Version::default(),
            self.string.is_some(),
            self.expiry.is_some(),
            self.settled != Hlc::ZERO,
            self.writers[..] != [(version.node, version.hlc)],
            !self.counter.is_empty(),
            self.elements.len() > 0,
        ];
        encoder.number(mask_of(&parts));
        encoder.time(self.created);
        if has_base {
            encoder.dot(Dot::of(self.base), NO_FLAGS);
            encoder.number(self.base.incarnation.0);
        }
        if let Some(live) = &self.string {
            encoder.bytes(&live.value);
            encoder.optional(live.content_type.as_ref(), |encoder, content_type| encoder.bytes(content_type.as_bytes()));
        }
        if let Some(expiry) = self.expiry {
            encoder.expiry(expiry);
        }
        if has_settled {
            encoder.time(self.settled);
        }
        if has_writers {
            encoder.writers(&self.writers);
        }
        if has_counter {
            encoder.element(&self.counter);
        }
        if has_elements {
            encoder.count(self.elements.len());
        }
        self.elements.for_each(&mut |item| {
            encoder.number(item.kind as u8);
            encoder.bytes(&item.name);
            encoder.element(&item.element);
        });
        if self.second_mask() != 0 {
            self.encode_format_4(&mut encoder);
        }
    }

    fn second_mask(&self) -> u16 {
        let Self { seen_expiry, deletion, is_evicted, is_remote, evictors, cache_options, .. } = self;
        let has_received = !deletion.received.is_empty();
        mask_of(&[
            seen_expiry.is_some(),
            deletion.latest.is_some(),
            has_received,
            false,
            false,
            *is_evicted,
            *is_remote,
            !evictors.is_empty(),
            cache_options.is_some(),
        ])
    }

    fn encode_format_4(&self, encoder: &mut Encoder<'_>) {
        encoder.number(self.second_mask());
        if let Some(expiry) = self.seen_expiry {
            encoder.expiry(expiry);
        }
        if let Some(dot) = self.deletion.latest {
            encoder.dot(dot, NO_FLAGS);
        }
        if !self.deletion.received.is_empty() {
            encoder.writers(&self.deletion.received);
        }
        if !self.evictors.is_empty() {
            encoder.writers(&self.evictors);
        }
        if let Some(options) = &self.cache_options {
            encoder.cache_options(options);
        }
    }

    fn decode_format_4(&mut self, decoder: &mut Decoder<'_>) -> Option<()> {
        let mask = decoder.number::<u16>().filter(|mask| (1..1 << 9).contains(mask))?;
        let [has_expiry, has_delete, has_received, has_loss, is_stub, is_evicted, is_remote, has_evictors, has_options] =
            std::array::from_fn(|bit| mask >> bit & 1 != 0);
        self.seen_expiry = decoder.part(has_expiry, |decoder| decoder.expiry().map(Some))?;
        self.deletion.latest = decoder.part(has_delete, |decoder| decoder.dot().map(|(dot, _)| Some(dot)))?;
        self.deletion.received = decoder.part(has_received, Decoder::writers)?;
        self.is_evicted = is_evicted;
        self.is_remote = is_remote && self.string.is_none();
        decoder.part(has_loss, Decoder::time)?;
        self.evictors = NodeTimes::from(decoder.part(has_evictors, Decoder::writers)?.as_slice());
        self.cache_options = decoder.part(has_options, |decoder| decoder.cache_options().map(Some))?;
        // Release 0.5.0 has a stub for writes that it has lost. It counts as a delete of them.
        if is_stub && self.base.hlc < decoder.latest.at {
            self.reset_to(super::after(decoder.latest.at));
            self.record_write(decoder.latest.node, self.base.hlc);
        }
        Some(())
    }

    /// Decodes what [`encode`](Self::encode) wrote. Returns `None` for anything else.
    #[must_use]
    pub fn decode(input: &[u8]) -> Option<Self> {
        let (time, rest) = input.split_first_chunk()?;
        let (node, body) = rest.split_first_chunk()?;
        Self::decode_body(
            Version { hlc: Hlc(u64::from_be_bytes(*time)), node: NodeId(u128::from_be_bytes(*node)), ..Version::default() },
            body,
        )
    }

    /// Decodes what [`encode_body`](Self::encode_body) wrote with the same version.
    #[must_use]
    pub fn decode_body(version: Version, input: &[u8]) -> Option<Self> {
        let mut decoder = Decoder { input, latest: Dot::of(version), nodes: Vec::new() };
        let mask = decoder.number::<u8>().filter(|mask| *mask < 1 << 7)?;
        let [has_base, has_string, has_expiry, has_settled, has_writers, has_counter, has_elements] =
            std::array::from_fn(|bit| mask >> bit & 1 != 0);
        let mut object = Self {
            created: decoder.time()?,
            base: decoder.part(has_base, Decoder::base)?,
            string: decoder.part(has_string, |decoder| decoder.string().map(Some))?,
            expiry: decoder.part(has_expiry, |decoder| decoder.expiry().map(Some))?,
            settled: decoder.part(has_settled, Decoder::time)?,
            writers: if has_writers { decoder.writers()?.into() } else { [(version.node, version.hlc)].into() },
            counter: decoder.part(has_counter, Decoder::element)?,
            ..Self::default()
        };
        for _ in 0..decoder.part(has_elements, Decoder::number::<usize>)? {
            let kind = *CollectionKind::ALL.get(decoder.number::<usize>()?)?;
            object.elements.insert(kind, decoder.bytes()?, decoder.element()?);
        }
        if !decoder.input.is_empty() {
            object.decode_format_4(&mut decoder)?;
        }
        let is_sorted = |times: &NodeTimes| times.is_sorted_by(|one, next| one.0 < next.0);
        (decoder.input.is_empty() && is_sorted(&object.writers) && is_sorted(&object.evictors)).then_some(object)
    }
}
