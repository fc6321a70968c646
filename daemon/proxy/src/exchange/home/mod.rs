//! Misses between daemons: the page's home is asked in the origin's place, and answers from its cache or its own fill (U6, U7).
//!
//! Whatever goes wrong with a home, the origin is asked instead.

mod body;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Body;
use isochrone_freshness::Stored;
use metrics::counter;
use tokio::time::{Instant, timeout};

use super::notes::AnswerNotes;
use super::outcome::AnsweredBy;
use super::quest::{FillErrand, TierRole};
use super::{Proxy, ProxyInner};
use crate::cache::{PIECE_BYTES_MAX, Tag};
use crate::cluster::PeerChannel;
use crate::cluster::wire::{HomeCopy, HomeHead, HomeRequest, WireFields, decode, encode};
use crate::upstream::{Fetched, Try};
use body::HomeBody;

/// What a home daemon's name begins with among the upstreams of a request's tries.
pub(super) const HOME_SCHEME: &str = "home:";

impl HomeCopy {
    /// A copy expires when its original does.
    pub(super) fn date(&self, stored: &mut Stored) {
        (stored.initial_age, stored.lifetime) = (self.age, self.lifetime);
    }
}

impl ProxyInner {
    /// Below which round trip a home in another region is asked.
    fn reach(&self, quest: &FillErrand) -> Duration {
        match quest.errand.policy.shield {
            Some(false) => Duration::ZERO,
            None if !quest.role.is_shielded => {
                let upstreams = self.upstreams.pool(&quest.errand.origin.spec).health();
                upstreams.iter().map(|upstream| upstream.latency).filter(|latency| !latency.is_zero()).min().unwrap_or_default()
            }
            _ => Duration::MAX,
        }
    }

    /// Whether the slices of a large file come each from its own home.
    pub(super) fn shares_slices(&self, quest: &FillErrand) -> bool {
        self.cluster.get().is_some_and(|cluster| cluster.has_homes(self.reach(quest)))
    }

    /// Sends the origin's request to the home of the page, or of that slice of it. `None`: the origin is to be asked.
    pub(super) async fn ask_home(self: &Arc<Self>, quest: &Arc<FillErrand>, head: &Parts, slice: u64, is_refresh: bool) -> Option<Fetched> {
        let (cluster, page, began) = (self.cluster.get()?, quest.errand.key.hash, Instant::now());
        if head.headers.contains_key(AUTHORIZATION) || self.changed.has(page) {
            return None;
        }
        let home = cluster.home(page, slice, self.reach(quest))?;
        let room = cluster.fills_out.clone().try_acquire_owned().ok()?;
        let request =
            HomeRequest { applied: cluster.applied(), errand: quest.errand.to_wire(head), is_refresh, is_shielded: quest.role.is_shielded };
        let exchange = async {
            let mut channel = cluster.peers.open(home.node).await?;
            channel.send(encode(&request)).await?;
            Some((decode::<HomeHead>(&channel.receive().await?)?, channel))
        };
        let answer = timeout(cluster.options.home_wait, exchange).await.ok().flatten();
        counter!("isochrone_proxy_home_requests_total", "outcome" => if answer.is_some() { "answered" } else { "unanswered" }).increment(1);
        let (told, channel) = answer?;
        let (mut answer, ()) = Response::new(()).into_parts();
        (answer.status, answer.headers) = (StatusCode::from_u16(told.status).ok()?, told.fields.read()?);
        if let Some(copy) = told.copy {
            answer.extensions.insert(HomeCopy { age: copy.age.saturating_add(home.round_trip.unwrap_or_default()), ..copy });
        }
        let body = HomeBody::new(self.clone(), quest.clone(), head.clone(), answer.clone(), (channel, room)).into_body(told.length);
        let upstream = format!("{HOME_SCHEME}{}", home.region).into();
        let tries = vec![Try { upstream, connected: Duration::ZERO, took: began.elapsed(), failure: None }];
        Some(Fetched { response: Response::from_parts(answer, body), tries })
    }

    /// Notes what another daemon needs to store the answer that it is given.
    pub(super) fn note_copy(&self, quest: &FillErrand, stored: &Stored, tags: &Arc<[Tag]>, notes: &mut AnswerNotes) {
        if quest.role.is_for_daemon {
            notes.own_fields.extend(stored.surrogate_fields.clone());
            notes.copy = Some(Box::new(HomeCopy { tags: tags.clone(), age: stored.age((self.wall)()), lifetime: stored.lifetime }));
        }
    }
}

impl Proxy {
    /// Answers the miss of another daemon. `None` where it has to ask the origin itself, which the channel's end tells it.
    pub async fn answer_channel(&self, mut channel: Box<dyn PeerChannel>) -> Option<()> {
        let (inner, cluster) = (&self.0, self.0.cluster.get()?);
        let (_room, wait) = (cluster.fills_in.try_acquire().ok()?, cluster.options.home_wait);
        let HomeRequest { applied, errand, is_refresh, is_shielded } = decode(&timeout(wait, channel.receive()).await.ok()??)?;
        let errand = inner.table.load().take_over(errand)?;
        cluster.reaches(&applied).await.then_some(())?;
        let quest = FillErrand::in_tier(Box::new(errand), TierRole { is_for_daemon: true, is_refresh, is_shielded });
        let (response, notes) = timeout(wait, Box::pin(inner.answer_cached(quest))).await.ok()?;
        let (head, mut body) = response.into_parts();
        // The asker may reach an origin that this daemon cannot, and a stream of events would stay here for hours.
        let is_events = head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
        if is_events || matches!(notes.answered_by, AnsweredBy::Daemon | AnsweredBy::Stale) {
            return None;
        }
        let (fields, length) = (WireFields::of(&head.headers), body.size_hint().exact());
        channel.send(encode(&HomeHead { status: head.status.as_u16(), fields, length, copy: notes.copy.map(|copy| *copy) })).await?;
        while let Some(frame) = body.frame().await {
            let mut data = frame.ok()?.into_data().unwrap_or_default();
            while !data.is_empty() {
                channel.send(data.split_to(data.len().min(PIECE_BYTES_MAX))).await?;
            }
        }
        channel.send(Bytes::new()).await?;
        channel.finish();
        Some(())
    }
}
