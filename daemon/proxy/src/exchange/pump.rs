//! Brings the body of an answer from the origin to its readers, and into the cache.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use isochrone_freshness::{Fragment, NotStored, Piece, joined};

use super::ProxyInner;
use super::fill::{ArrivingAnswer, FillLead};
use super::quest::FillErrand;
use crate::body::{BodyError, ResponseBody};
use crate::cache::{Cache, Object, Reservation, StoredBody};
use crate::planted::PlantedBug;

/// The memory of a fill grows in such steps: what an answer announces may never come.
const GROWTH_BYTES: u64 = 256 << 10;

impl ProxyInner {
    /// Runs until the body is over, or nobody wants it any more. The lead is held for as long: who comes meanwhile joins.
    pub(crate) async fn pump(
        self: Arc<Self>,
        quest: Arc<FillErrand>,
        arrival: Arc<ArrivingAnswer>,
        mut body: ResponseBody,
        _lead: Option<Arc<FillLead>>,
    ) {
        // `None` once it is stored, or known not to be.
        let mut room = arrival.not_stored.is_none().then(FillMemory::default);
        if room.is_none() {
            arrival.body.pass();
        }
        let mut come = 0;
        let end = loop {
            let frame = tokio::select! {
                biased;
                () = arrival.body.deserted(arrival.length) => break Err((BodyError::Origin("nobody waited for it".to_owned()), NotStored::Aborted)),
                frame = body.frame() => frame,
            };
            let piece = match frame {
                None => break Ok(None),
                Some(Err(error)) => break Err((error, NotStored::Truncated)),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => piece,
                    Err(frame) => break Ok(frame.into_trailers().ok()),
                },
            };
            come += piece.len() as u64;
            // The last piece needs no room as a body under way: it is stored, and counted so, at once.
            let is_last = arrival.length == Some(come);
            if room.as_mut().is_some_and(|room| come > quest.errand.policy.object_bytes || !(is_last || room.holds(&self.cache, come))) {
                room = None;
                arrival.body.pass();
            }
            arrival.body.push(piece).await;
            if is_last && room.take().is_some() {
                // Whoever has the last byte may ask again at once, and is to find it stored.
                self.keep(&quest, &arrival);
            }
            arrival.body.tell();
        };
        match end {
            Ok(trailers) => {
                if room.take().is_some() {
                    self.keep(&quest, &arrival);
                }
                arrival.body.finish(Ok(trailers));
            }
            Err((error, reason)) => {
                arrival.body.finish(Err(error));
                self.note_not_stored(&quest, reason, (self.wall)());
            }
        }
    }

    fn keep(self: &Arc<Self>, quest: &FillErrand, arrival: &ArrivingAnswer) {
        let came = Object {
            status: arrival.status,
            fields: arrival.fields.clone(),
            asked_fields: arrival.asked_fields.clone(),
            stored: arrival.stored.clone(),
            tags: arrival.tags.clone(),
            epoch: if PlantedBug::FillDatedAtItsEnd.is_planted() { self.cache.epoch() } else { arrival.departure.epoch },
            origin: quest.errand.origin.id,
            body: StoredBody::of_pieces(arrival.body.pieces()),
        };
        let object = match came.stored.part {
            Some(_) => self.held(&quest.errand.key).iter().find_map(|held| with_held(&came, held)).unwrap_or(came),
            None => came,
        };
        match self.store(&quest.errand.key, object, arrival.departure) {
            Ok(object) => self.make_first_copy(quest, &object),
            Err(reason) => self.note_not_stored(quest, reason, (self.wall)()),
        }
    }
}

/// A part that came, joined to one that is held (RFC 9111 section 3.4).
fn with_held(came: &Object, held: &Object) -> Option<Object> {
    let (came_range, held_range) = (came.stored.part.as_ref()?, held.stored.part.as_ref()?);
    if came.asked_fields != held.asked_fields {
        return None;
    }
    let joined = joined(&Fragment { fields: &held.fields, range: held_range }, &Fragment { fields: &came.fields, range: came_range })?;
    let (came_bytes, held_bytes) = (came.body.joined()?, held.body.joined()?);
    let cut = |bytes: &Bytes, range: &Range<u64>| Some(bytes.slice(usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?));
    let pieces = joined.pieces.iter().map(|piece| match piece {
        Piece::Held(range) => cut(&held_bytes, range),
        Piece::Came(range) => cut(&came_bytes, range),
    });
    let pieces: Vec<Bytes> = pieces.collect::<Option<_>>()?;
    let stored = joined.stored(came.stored.clone());
    // Copied into one, so that neither of the parts is kept for it.
    let body = StoredBody::whole(pieces.concat().into());
    Some(Object { status: joined.status, fields: joined.fields, stored, body, ..came.clone() })
}

/// The memory that a fill has.
#[derive(Default)]
struct FillMemory {
    reservation: Option<Reservation>,
    bytes: u64,
}

impl FillMemory {
    /// Whether so many bytes have room: where they have not, more is asked for.
    fn holds(&mut self, cache: &Cache, bytes: u64) -> bool {
        if bytes <= self.bytes {
            return true;
        }
        let more = bytes.saturating_add(GROWTH_BYTES);
        let is_granted = match &mut self.reservation {
            Some(reservation) => reservation.resize(more),
            None => {
                self.reservation = cache.reserve(more);
                self.reservation.is_some()
            }
        };
        if is_granted {
            self.bytes = more;
        }
        is_granted
    }
}
