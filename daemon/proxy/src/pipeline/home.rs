//! A URL's home daemon as an upstream. It serves other daemons' misses from its cache or its own fill (U6, U7), and they get what the origin
//! would have sent them (I7).
//!
//! If the home cannot be reached, or cannot reach the origin, the request goes to the origin directly.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use http::header::{ACCEPT, AUTHORIZATION, RANGE};
use http::request::Parts;
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use isochrone_freshness::Stored;
use metrics::counter;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::Proxy;
use super::context::{ClusterRole, FetchContext};
use super::delivery::{is_event_stream, stream_body};
use super::failure::OriginFailure;
use super::fetch::{FetchResult, Fetcher, UpstreamResponse};
use super::outcome::CacheResult;
use super::phases::Served;
use super::resume::{Resume, ResumeCause};
use crate::body::{BodyError, ResponseBody};
use crate::cache::PIECE_BYTES_MAX;
use crate::client_info::Interim;
use crate::cluster::wire::{HomeCopy, HomeEvent, HomeHead, HomeRequest, TUNNEL_PREFIX, WireHeaders, decode, encode};
use crate::cluster::{CacheCluster, CacheMember, PeerChannel};
use crate::details;
use crate::planted::PlantedBug;
use crate::upstream::{FetchFailure, Sending, Try, UpstreamError};

/// The prefix of a home daemon's name among the upstreams of a request's tries.
pub(super) const HOME_SCHEME: &str = "home:";
/// A home that waits for the origin says so at least this often.
const KEEP_ALIVE_MAX: Duration = Duration::from_secs(1);
/// The most interim responses that wait to be relayed. Further ones are dropped.
const INTERIMS_MAX: usize = 16;

/// Why a request goes to its home.
#[derive(Debug, Clone, Copy)]
pub(super) struct HomeRoute {
    pub(super) is_refresh: bool,
}

impl HomeCopy {
    /// Makes a copy expire together with the home's entry.
    pub(super) fn set_age(&self, stored: &mut Stored) {
        (stored.initial_age, stored.lifetime) = (self.age, self.lifetime);
    }
}

impl Fetcher {
    /// The round trip below which a home in another region is used.
    fn reach(&self, context: &FetchContext) -> Duration {
        match context.request.policy.shield {
            Some(false) => Duration::ZERO,
            None if !context.role.is_warming => {
                let upstreams = self.pool(&context.request).health();
                upstreams.iter().map(|upstream| upstream.latency).filter(|latency| !latency.is_zero()).min().unwrap_or_default()
            }
            _ => Duration::MAX,
        }
    }

    /// Whether the slices of a large file may come from a home.
    pub(super) fn has_homes(&self, context: &FetchContext) -> bool {
        self.cluster.get().is_some_and(|cluster| cluster.has_homes(self.reach(context)))
    }

    /// Sends a GET to its home. `None` if it has to go to the origin instead.
    pub(super) async fn fetch_from_home(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        head: &Parts,
        sending: &Sending,
        route: HomeRoute,
    ) -> Option<FetchResult> {
        let (cluster, key, began) = (self.cluster.get()?, context.key(), Instant::now());
        // An event stream is never cached, and would depend on both daemons for hours.
        let wants_events = head.headers.get(ACCEPT).is_some_and(|accept| accept == "text/event-stream");
        if head.headers.contains_key(AUTHORIZATION) || wants_events || self.changed.contains(key.url_hash()) {
            return None;
        }
        let home = cluster.home(key.hash, self.reach(context))?;
        let permit = cluster.fills_out.clone().try_acquire_owned().ok()?;
        let (routed, is_warming) = (context.request.to_wire(head), context.role.is_warming);
        let request = HomeRequest { applied: cluster.applied(), routed, is_refresh: route.is_refresh, is_warming };
        let frame = encode(&(request, WireHeaders::of(&details::to_headers(&head.extensions))));
        // The home may try several upstreams, each for as long as this daemon would.
        let transfer = &context.request.backend().pool.transfer;
        let limit = context.request.fetch_timeout() + cluster.options.home_wait * 2;
        let reply = timeout(limit, exchange(cluster, &home, frame, sending)).await.ok().flatten();
        counter!("isochrone_proxy_home_requests_total", "outcome" => if reply.is_some() { "answered" } else { "unanswered" }).increment(1);
        let upstream = format!("{HOME_SCHEME}{}", home.region).into();
        let mut tries = vec![Try { upstream, connected: Duration::ZERO, took: began.elapsed(), failure: None }];
        let (sent, details, channel) = match reply? {
            Ok(reply) => reply,
            Err(error) => {
                tries[0].failure = Some(error.to_string());
                return Some(Err(FetchFailure { error, tries }));
            }
        };

        let (mut response, ()) = Response::new(()).into_parts();
        (response.status, response.headers) = (StatusCode::from_u16(sent.status).ok()?, sent.headers.read()?);
        response.extensions = details::from_headers(&details.read()?);
        // An event stream may be idle and open for hours.
        let is_open_ended = is_event_stream(&response.headers);
        let idle_timeout = (!is_open_ended).then_some(transfer.between_bytes_timeout);
        let mut body = read_body(channel, (!is_open_ended).then_some(permit), idle_timeout, sent.length);
        if let Some(copy) = sent.copy {
            response.extensions.insert(HomeCopy { age: copy.age.saturating_add(home.round_trip.unwrap_or_default()), ..copy });
            let mut resume = Resume::new(self, context, ResumeCause::HomeLost, response.status, &response.headers, sent.length);
            resume.conditions.extend(head.headers.get(RANGE).map(|range| (RANGE, range.clone())));
            body = resume.wrap(body);
        }
        // The home's `Age` includes the time that the origin took.
        let now = (self.wall)();
        Some(Ok(UpstreamResponse { head: response, body, requested: now, received: now, tries }))
    }
}

/// Sends the request, and relays interim responses until the home has a final one or the origin's failure.
async fn exchange(
    cluster: &CacheCluster,
    home: &CacheMember,
    request: Bytes,
    sending: &Sending,
) -> Option<Result<(HomeHead, WireHeaders, Box<dyn PeerChannel>), UpstreamError>> {
    let mut deadline = Instant::now() + cluster.options.home_wait;
    let mut channel = tokio::time::timeout_at(deadline, cluster.peers.open(home.node)).await.ok()??;
    tokio::time::timeout_at(deadline, channel.send(request)).await.ok()??;
    loop {
        match decode(&tokio::time::timeout_at(deadline, channel.receive()).await.ok()??)? {
            HomeEvent::Waiting => {}
            HomeEvent::Interim { .. } if PlantedBug::HomeDropsInterims.is_planted() => {}
            HomeEvent::Interim { status, headers } => sending.interim.send(StatusCode::from_u16(status).ok()?, headers.read()?).await,
            HomeEvent::Response { head, details } => return Some(Ok((head, details, channel))),
            HomeEvent::OriginFailed { detail } => return OriginFailure::after_request(&detail).map(Err),
        }
        deadline = Instant::now() + cluster.options.home_wait;
    }
}

/// The body of a home's response: pieces, an empty frame, and the trailers.
fn read_body(
    channel: Box<dyn PeerChannel>,
    permit: Option<OwnedSemaphorePermit>,
    idle_timeout: Option<Duration>,
    length: Option<u64>,
) -> ResponseBody {
    let frames = stream::try_unfold(Some((channel, permit)), move |state| async move {
        let Some((mut channel, permit)) = state else { return Ok(None) };
        let piece = receive(&mut *channel, idle_timeout).await?;
        if !piece.is_empty() {
            return Ok(Some((Frame::data(piece), Some((channel, permit)))));
        }
        let trailers = decode::<WireHeaders>(&receive(&mut *channel, idle_timeout).await?).and_then(|trailers| trailers.read());
        Ok(trailers.filter(|trailers| !trailers.is_empty()).map(|trailers| (Frame::trailers(trailers), None)))
    });
    stream_body(frames.boxed(), length)
}

async fn receive(channel: &mut dyn PeerChannel, idle_timeout: Option<Duration>) -> Result<Bytes, BodyError> {
    let frame = match idle_timeout {
        Some(idle_timeout) => timeout(idle_timeout, channel.receive()).await.map_err(|_| BodyError::Silent)?,
        None => channel.receive().await,
    };
    frame.ok_or_else(|| BodyError::Origin("the connection to the home daemon was lost".to_owned()))
}

/// Queues interim responses for the requesting daemon.
struct RelayedInterims(mpsc::Sender<HomeEvent>);

impl Interim for RelayedInterims {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        // All interim responses are optional.
        let _ = self.0.try_send(HomeEvent::Interim { status: status.as_u16(), headers: WireHeaders::of(&headers) });
        Box::pin(std::future::ready(()))
    }
}

impl Proxy {
    /// Serves another daemon's miss or tunnel. `None` if that daemon has to go to the origin itself, which the end of the channel tells it.
    pub async fn handle_peer_channel(&self, mut channel: Box<dyn PeerChannel>) -> Option<()> {
        let (pipeline, cluster) = (&self.0, self.0.cluster.get()?);
        let wait = cluster.options.home_wait;
        let first = timeout(wait, channel.receive()).await.ok()??;
        if let Some(request) = first.strip_prefix(&TUNNEL_PREFIX) {
            return Box::pin(pipeline.fetcher.serve_tunnel(self.table(), decode(request)?, channel)).await;
        }
        let permit = cluster.fills_in.try_acquire().ok()?;
        let (request, details): (HomeRequest, WireHeaders) = decode(&first)?;
        let HomeRequest { applied, routed, is_refresh, is_warming } = request;
        let mut request = pipeline.table.load().take_over(routed)?;
        request.head.extensions = details::from_headers(&details.read()?);
        cluster.reaches(&applied).await.then_some(())?;

        let (sender, mut interims) = mpsc::channel(INTERIMS_MAX);
        let role = ClusterRole { is_for_peer: true, is_refresh, is_warming };
        let context = FetchContext::new(Box::new(request), Arc::new(RelayedInterims(sender)), role);
        let mut serving = Box::pin(pipeline.serve_cacheable(&context));
        let served = loop {
            let event = tokio::select! {
                biased;
                Some(interim) = interims.recv() => interim,
                served = &mut serving => break served,
                () = pin!(sleep((wait / 4).min(KEEP_ALIVE_MAX))) => HomeEvent::Waiting,
            };
            channel.send(encode(&event)).await?;
        };
        while let Ok(interim) = interims.try_recv() {
            channel.send(encode(&interim)).await?;
        }
        let _permit = (!is_event_stream(served.0.headers())).then_some(permit);
        send_response(&mut *channel, served).await?;
        channel.finish();
        Some(())
    }
}

async fn send_response(channel: &mut dyn PeerChannel, (response, status): Served) -> Option<()> {
    if status.result == CacheResult::Daemon {
        // A second request would only load an origin that has seen this one. One that was not reached may be in reach of the other daemon.
        let detail = status.detail.filter(|detail| OriginFailure::after_request(detail).is_some())?;
        return channel.send(encode(&HomeEvent::OriginFailed { detail: detail.to_owned() })).await;
    }
    let (head, mut body) = response.into_parts();
    let (headers, length, copy) = (WireHeaders::of(&head.headers), body.size_hint().exact(), status.copy.map(|copy| *copy));
    let details = WireHeaders::of(&details::to_headers(&head.extensions));
    channel.send(encode(&HomeEvent::Response { head: HomeHead { status: head.status.as_u16(), headers, length, copy }, details })).await?;
    let mut trailers = HeaderMap::new();
    while let Some(frame) = body.frame().await {
        let mut data = frame.ok()?.into_data().unwrap_or_else(|frame| {
            trailers = frame.into_trailers().unwrap_or_default();
            Bytes::new()
        });
        while !data.is_empty() {
            channel.send(data.split_to(data.len().min(PIECE_BYTES_MAX))).await?;
        }
    }
    channel.send(Bytes::new()).await?;
    channel.send(encode(&WireHeaders::of(&trailers))).await
}
