//! The short way: requests that are answered at a glance are read out of the connection's buffer and answered into it, those that come together in one write. Others that are all
//! there are relayed. Any other request leaves it, from its first byte on, and the connection comes back afterwards.

use std::cmp::Ordering;
use std::future::Future;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use http::header::ALT_SVC;
use isochrone_edge::serving::{Conduct, Content, FILE_BYTES_MIN, Files, Left, Outbox, Transport, Watched, Wire, put_field};

use super::answerer::GlanceBody;
use super::head::{self, MessageExtent, VisitorHead};
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use super::relay::RelayedRequest;
use super::session::VisitorConnection;

/// Why the short way was left.
#[derive(Debug)]
pub(super) enum ShortWayExit {
    /// The visitor is gone, or has had the last answer.
    End,
    /// A request that takes the long way, and what has come behind it. No bytes: the listener drains, and one may still be on its way.
    Long(Bytes, MessageExtent),
    /// What came is no request that is taken.
    Refuse(FrontRefusal),
}

/// Answers hits until something else comes.
pub(super) async fn serve<T: Transport>(io: &mut Watched<T>, session: &VisitorConnection) -> ShortWayExit {
    let wire = Wire::new(io, &session.activity, session.front.limits.head_bytes);
    // A connection that breaks is gone, which is an end like any other.
    HitConnection { wire, session }.run().await.unwrap_or(ShortWayExit::End)
}

/// The short way as its guard sees it.
pub(super) struct ShortWay<F>(pub(super) F);

impl<F: Future + Unpin> Future for ShortWay<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl<F: Future + Unpin> Conduct for ShortWay<F> {
    const IS_HTTP1: bool = true;

    /// It sees by itself that the listener drains.
    fn finish(self: Pin<&mut Self>) {}
}

/// What is to be done next.
enum HitStep {
    /// Everything that has come was answered.
    Read,
    Flush,
    /// A request that was taken out of the buffer.
    Relay(RelayedRequest),
    Long(MessageExtent),
    Refuse(FrontRefusal),
}

struct HitConnection<'a, T> {
    wire: Wire<'a, T>,
    session: &'a VisitorConnection,
}

impl<T: Transport> HitConnection<'_, T> {
    async fn run(&mut self) -> std::io::Result<ShortWayExit> {
        loop {
            self.wire.give_way().await;
            let step = self.step();
            self.wire.flush().await?;
            let message = match step {
                HitStep::Flush => continue,
                HitStep::Read if self.wire.read().await? => continue,
                HitStep::Read if !self.session.activity.is_draining() => return Ok(ShortWayExit::End),
                HitStep::Read => MessageExtent::Open,
                // An idle connection does without what that needs.
                HitStep::Relay(request) => match Box::pin(request.finish(&mut self.wire, self.session)).await? {
                    true => continue,
                    false => return Ok(ShortWayExit::End),
                },
                HitStep::Long(message) => message,
                HitStep::Refuse(refusal) => return Ok(ShortWayExit::Refuse(refusal)),
            };
            return Ok(match self.wire.leave() {
                Left::Rest(rest) => ShortWayExit::Long(rest, message),
                Left::Done => ShortWayExit::End,
            });
        }
    }

    /// Takes the next message out of the buffer, where all of it is there.
    fn relay(&mut self, message: MessageExtent) -> Option<RelayedRequest> {
        let MessageExtent::Bytes(bytes) = message else { return None };
        let bytes = usize::try_from(bytes).ok()?;
        let request = RelayedRequest::begin(self.wire.parts().0.get(..bytes)?, self.session)?;
        self.wire.take(bytes);
        Some(request)
    }

    /// Answers hits for as long as there are any.
    #[inline(never)]
    fn step(&mut self) -> HitStep {
        let VisitorConnection { front, visitor, activity, .. } = self.session;
        while self.wire.has_header() {
            if activity.is_draining() {
                return HitStep::Long(MessageExtent::Open);
            }
            if self.wire.is_full() {
                return HitStep::Flush;
            }
            let mut room = [const { MaybeUninit::uninit() }; FrontLimits::FIELDS_MAX];
            let (waiting, outbox) = self.wire.parts();
            let (request, head_bytes) = match head::read(waiting, &mut room, &front.limits) {
                VisitorHead::Simple(request, head_bytes) => (request, head_bytes),
                VisitorHead::Other(message) => return self.relay(message).map_or(HitStep::Long(message), HitStep::Relay),
                VisitorHead::Refused(refusal) => return HitStep::Refuse(refusal),
                VisitorHead::Part => {
                    self.wire.is_part();
                    return HitStep::Read;
                }
            };
            let head = outbox.room();
            let begun = head.len();
            let body = if self.session.covers(request.host) { front.answerer.glance_any(&request, visitor, head) } else { None };
            let Some(body) = body else {
                head.truncate(begun);
                let Some(relayed) = RelayedRequest::begin_simple(&waiting[..head_bytes], &request, self.session) else {
                    return HitStep::Long(MessageExtent::Bytes(head_bytes as u64));
                };
                self.wire.take(head_bytes);
                return HitStep::Relay(relayed);
            };
            if let Some(alternative) = front.alternative.load().as_deref() {
                put_field(head, ALT_SVC.as_str(), alternative.as_bytes());
            }
            head.put_slice(b"\r\n");
            if !request.is_head {
                push(outbox, body, front.files.as_ref().filter(|_| T::SENDS_FILES));
            }
            self.wire.take(head_bytes);
            activity.end_header();
        }
        HitStep::Read
    }
}

fn push(outbox: &mut Outbox, body: GlanceBody, files: Option<&Arc<BodyFiles>>) {
    let pieces = match body {
        GlanceBody::Whole(bytes) => return outbox.push(bytes),
        GlanceBody::Pieces(pieces) => pieces,
    };
    let length = pieces.iter().map(Bytes::len).sum();
    let files = files.filter(|_| length >= FILE_BYTES_MIN);
    match files.and_then(|files| files.of(BodyName(Arc::downgrade(&pieces)), length, || Arc::clone(&pieces))) {
        Some(file) => outbox.push_content(Content::File(file)),
        None => pieces.iter().for_each(|piece| outbox.push(piece.clone())),
    }
}

/// The files of large bodies.
pub(super) type BodyFiles = Files<BodyName>;

/// A body by its place in memory. That is no other's for as long as this is kept, though the bytes may be gone.
#[derive(Clone)]
pub(super) struct BodyName(Weak<[Bytes]>);

impl BodyName {
    fn place(&self) -> usize {
        self.0.as_ptr().cast::<Bytes>().addr()
    }
}

impl PartialEq for BodyName {
    fn eq(&self, other: &Self) -> bool {
        self.place() == other.place()
    }
}

impl Eq for BodyName {}

impl Ord for BodyName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.place().cmp(&other.place())
    }
}

impl PartialOrd for BodyName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
