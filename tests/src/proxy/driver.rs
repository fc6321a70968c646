//! Runs a workload against a deployment, and records the history for the checks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::client::{CachedCopy, Ending, Pace, Response};
use super::content::Content;
use super::message::{FETCH_ID, Request, RequestHead, ResponseHead};
use super::origin::{Fetch, Moment, Origin};
use super::resource::{Resource, State};
use super::setup::{DENIED, DENY_LIST, HOST, Revision, SHOP_HOST, STAFF, Section, Topology};
use super::workload::{Action, Call, Profile, Script, Step, Workload};
use super::{Form, Setup};

/// Running daemons with a proxy.
pub(super) trait Deployment {
    /// Sends a request and reads its response with [`Response::read`].
    async fn exchange(&self, request: Request, pace: Pace, silence_max: Duration) -> Response;

    /// Applies the cluster file of the set-up through the first daemon.
    async fn apply(&self, revision: Revision);
    /// Sends JSON to the client API of a daemon, which has to accept it.
    async fn post(&self, daemon: usize, path: String, body: String);

    /// The output of `isochrone why`.
    async fn why(&self, daemon: usize, url: String) -> String;

    /// The bytes that a daemon counts against its memory budget.
    async fn memory_bytes(&self, daemon: usize) -> u64;

    /// Stops and starts the daemons if they have a disk tier. Returns whether it did.
    async fn restart(&self) -> bool;
}

/// A client's request with its response.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    pub(super) resource: usize,
    pub(super) profile: Profile,
    pub(super) action: Action,
    pub(super) request: Request,
    /// What the origin would get without a cache in between.
    pub(super) direct: RequestHead,
    /// What the client had before.
    pub(super) copy: CachedCopy,
    /// Whether the rules refuse the request.
    pub(super) is_forbidden: bool,
    pub(super) is_after_restart: bool,
    pub(super) began: Moment,
    pub(super) ended: Moment,
    /// The resource when the exchange began, and when it ended.
    pub(super) states: [State; 2],
    pub(super) response: ResponseHead,
    pub(super) ending: Ending,
    pub(super) wire_bytes: usize,
    pub(super) decoded_bytes: usize,
    /// The representations that have the received bytes at the position that the response names. A short part can match several.
    pub(super) matches: Vec<Content>,
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { request, response, ending, wire_bytes, .. } = self;
        write!(f, "{request}\n  -> {}{}; {wire_bytes} bytes, {ending:?}", response.status, response.headers)?;
        if let [content] = &self.matches[..] { write!(f, "; {content}") } else { Ok(()) }
    }
}

impl Fetch {
    /// Whether that exchange caused it.
    pub(super) fn is_for(&self, exchange: &Exchange) -> bool {
        self.cause == Some(exchange.request.id)
    }
}

/// What the proxy held for the paused downloads.
#[derive(Debug, Clone, Copy)]
pub(super) struct PausedDownloads {
    pub(super) clients: usize,
    /// What the clients received after the pause, less what the origin sent after it. Those bytes were inside the proxy.
    pub(super) held_bytes: usize,
}

/// Everything that was observed in a run.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) resources: Vec<Resource>,
    /// Indexed by request id.
    pub(super) exchanges: Vec<Exchange>,
    /// Indexed by fetch id.
    pub(super) fetches: Vec<Fetch>,
    pub(super) diagnoses: Vec<String>,
    /// The most memory that any daemon reported.
    pub(super) memory_bytes: u64,
    pub(super) paused_downloads: Option<PausedDownloads>,
}

impl History {
    /// The fetch whose headers a response carries.
    pub(super) fn source_of(&self, exchange: &Exchange) -> Option<&Fetch> {
        self.fetches.get(exchange.response.headers.get(FETCH_ID)?.parse::<usize>().ok()?)
    }

    pub(super) fn print(&self) {
        let exchanges = self.exchanges.iter().map(|exchange| (exchange.began, exchange.to_string()));
        let mut events: Vec<_> = exchanges.chain(self.fetches.iter().map(|fetch| (fetch.arrived, fetch.to_string()))).collect();
        events.sort();
        for (moment, event) in &events {
            println!("{:7.3} {event}", moment.time.saturating_sub(events[0].0.time).as_secs_f64());
        }
    }
}

/// How long a fill gets to run ahead of a client that has paused.
const RUN_AHEAD: Duration = Duration::from_millis(300);

/// The longest that a client waits for its next bytes. In virtual time this is exact, so it can be short.
fn read_timeout(setup: &Setup, resource: &Resource) -> Duration {
    let allowance = match (setup.form, setup.topology) {
        (Form::Simulated, Topology::Single) => Duration::from_secs(2),
        (Form::Simulated, _) => Duration::from_secs(12),
        (Form::Sockets, _) => crate::process::SOON,
    };
    allowance + (resource.delay + resource.poll_time.unwrap_or_default()) * 3
}

struct Driver<'a, D> {
    deployment: &'a D,
    setup: &'a Setup,
    origin: &'a Origin,
    next_id: Cell<usize>,
    revision: Cell<Revision>,
    has_restarted: Cell<bool>,
    /// By resource and client.
    copies: RefCell<BTreeMap<(usize, usize), CachedCopy>>,
    history: RefCell<History>,
}

pub(super) async fn drive(deployment: &impl Deployment, workload: &Workload, origin: &Origin) -> History {
    let driver = Driver {
        deployment,
        setup: &workload.setup,
        origin,
        next_id: Cell::new(0),
        revision: Cell::default(),
        has_restarted: Cell::new(false),
        copies: RefCell::default(),
        history: RefCell::default(),
    };
    join_all(workload.scripts.iter().map(|script| driver.play(script))).await;
    driver.sample_memory().await;
    if !workload.slow_downloads.is_empty() {
        driver.pause_all(&workload.slow_downloads).await;
    }
    if let Some(script) = &workload.last_script {
        driver.play(script).await;
    }
    if deployment.restart().await {
        driver.has_restarted.set(true);
        // Forms get only POST.
        let is_read = |script: &&Script| origin.resources[script.resource].section != Section::Secure;
        let scripts = workload.last_script.iter().chain(&workload.scripts).filter(is_read);
        join_all(scripts.flat_map(|script| [0, 1].map(|client| driver.call(script, client, &Action::Get, Pace::Continue)))).await;
    }
    let mut history = driver.history.into_inner();
    history.exchanges.sort_by_key(|exchange| exchange.request.id);
    History { resources: origin.resources.clone(), fetches: origin.fetches(), ..history }
}

impl<D: Deployment> Driver<'_, D> {
    async fn play(&self, script: &Script) {
        for step in &script.steps {
            match step {
                Step::Send(calls) => self.call_all(script, calls).await,
                Step::Pause(client, calls) => {
                    let ((paused, has_paused), (resume, resumed)) = (oneshot::channel(), watch::channel(()));
                    let others = async move {
                        let _ = has_paused.await;
                        sleep(RUN_AHEAD).await;
                        self.call_all(script, calls).await;
                        self.sample_memory().await;
                        drop(resume);
                    };
                    join(self.call(script, *client, &Action::Get, Pace::Pause(paused, resumed)), others).await;
                }
                Step::Wait(time) => sleep(*time).await,
                Step::Change(condition) => self.origin.change(script.resource, *condition),
                Step::Diagnose(client) => {
                    let (client, resource) = (&script.clients[*client], &self.origin.resources[script.resource]);
                    let scheme = if client.profile.is_https { "https" } else { "http" };
                    let host = if resource.section == Section::Shop { SHOP_HOST } else { HOST };
                    let output = self.deployment.why(client.daemon, format!("{scheme}://{host}{}", client.target(resource))).await;
                    self.history.borrow_mut().diagnoses.push(output);
                }
                Step::CloseShop => self.apply(Revision { is_shop_closed: true, ..self.revision.get() }).await,
                Step::AddDenyList => {
                    // At each daemon, so that the checks need not allow for replication.
                    for daemon in 0..self.setup.daemons() {
                        self.deployment.post(daemon, format!("/v1/sets/{DENY_LIST}"), format!(r#"{{"add": ["{DENIED}"]}}"#)).await;
                    }
                    self.apply(Revision { has_deny_list: true, ..self.revision.get() }).await;
                }
            }
        }
    }

    async fn apply(&self, revision: Revision) {
        self.deployment.apply(revision).await;
        self.revision.set(revision);
    }

    /// Starts the downloads one after the other, pauses each, and measures what the proxy holds for them.
    async fn pause_all(&self, scripts: &[Script]) {
        let (resume, resumed) = watch::channel(());
        let (mut downloads, mut turns) = (Vec::new(), Vec::new());
        for script in scripts {
            let ((start, started), (paused, has_paused)) = (oneshot::channel(), oneshot::channel());
            let pace = Pace::Pause(paused, resumed.clone());
            turns.push((start, has_paused));
            downloads.push(async move {
                let _ = started.await;
                self.play(script).await;
                self.call(script, 0, &Action::Get, pace).await
            });
        }
        let conduct = async move {
            let mut received = 0;
            for (start, has_paused) in turns {
                let _ = start.send(());
                received += has_paused.await.unwrap_or(0);
                sleep(RUN_AHEAD / 10).await;
            }
            sleep(RUN_AHEAD).await;
            self.sample_memory().await;
            let sent = self.origin.body_bytes();
            drop(resume);
            (received, sent)
        };
        let (totals, (received_before, sent_before)) = join(join_all(downloads), conduct).await;
        let held_bytes = (totals.iter().sum::<usize>() - received_before).saturating_sub(self.origin.body_bytes() - sent_before);
        self.history.borrow_mut().paused_downloads = Some(PausedDownloads { clients: scripts.len(), held_bytes });
    }

    async fn sample_memory(&self) {
        for daemon in 0..self.setup.daemons() {
            let bytes = self.deployment.memory_bytes(daemon).await;
            let mut history = self.history.borrow_mut();
            history.memory_bytes = history.memory_bytes.max(bytes);
        }
    }

    async fn call_all(&self, script: &Script, calls: &[Call]) {
        let pace = |action: &Action| if *action == Action::Leave { Pace::Leave } else { Pace::Continue };
        join_all(calls.iter().map(|(client, action)| self.call(script, *client, action, pace(action)))).await;
    }

    /// Runs and records one exchange. Returns the body bytes that the client received.
    async fn call(&self, script: &Script, index: usize, action: &Action, pace: Pace) -> usize {
        let (client, resource) = (&script.clients[index], &self.origin.resources[script.resource]);
        let copy = self.copies.borrow().get(&(resource.id, index)).cloned().unwrap_or_default();
        let request = client.request(self.next_id.replace(self.next_id.get() + 1), resource, action, &copy);
        let mut direct = self.setup.forward(resource.section, &request.head, client.profile.address, client.profile.is_https);
        for name in ["If-None-Match", "If-Match", "If-Range"] {
            if let Some(etag) = copy.origin_etag.as_ref().filter(|_| direct.headers.has(name)) {
                direct.headers.set(name, etag);
            }
        }
        let is_forbidden = match resource.section {
            _ if client.profile.address == DENIED => self.revision.get().has_deny_list,
            Section::Staff => client.profile.address != STAFF,
            Section::Special => true,
            Section::Shop => self.revision.get().is_shop_closed || !request.head.target.starts_with(Section::Shop.prefix()),
            _ => false,
        };
        let (began, state) = (self.origin.now(), self.origin.state(resource.id));
        let response = Box::pin(self.deployment.exchange(request.clone(), pace, read_timeout(self.setup, resource))).await;
        let (head, ending, wire_bytes) = (response.head.clone(), response.ending.clone(), response.body.len());
        let body = response.into_decoded();
        let exchange = Exchange {
            resource: resource.id,
            profile: client.profile.clone(),
            action: action.clone(),
            request,
            direct,
            copy,
            is_forbidden,
            is_after_restart: self.has_restarted.get(),
            began,
            ended: self.origin.now(),
            states: [state, self.origin.state(resource.id)],
            matches: body.as_ref().map(|body| self.identify(resource.id, &head, body)).unwrap_or_default(),
            decoded_bytes: body.map_or(0, |body| body.len()),
            response: head,
            ending,
            wire_bytes,
        };
        if let Some(copy) = self.copy_of(&exchange) {
            self.copies.borrow_mut().insert((resource.id, index), copy);
        }
        self.history.borrow_mut().exchanges.push(exchange);
        wire_bytes
    }

    /// The representations that the origin has sent and that have these bytes.
    fn identify(&self, resource: usize, head: &ResponseHead, body: &[u8]) -> Vec<Content> {
        let offset = head.headers.content_range().map_or(0, |(range, _)| range.start);
        let mut candidates: Vec<Content> = Vec::new();
        for content in self.origin.replies(resource, |fetch| fetch.reply.content.clone().filter(|_| fetch.reply.status != 304)) {
            if !candidates.contains(&content) {
                candidates.push(content);
            }
        }
        candidates.retain(|content| content.has(offset, body));
        candidates
    }

    fn copy_of(&self, exchange: &Exchange) -> Option<CachedCopy> {
        let ([content], 200 | 206, 1..) = (&exchange.matches[..], exchange.response.status, exchange.decoded_bytes) else { return None };
        let header = |name| exchange.response.headers.get(name).map(str::to_owned);
        let etag = header("ETag");
        let mut sent = self.origin.replies(exchange.resource, |fetch| {
            let tag = fetch.reply.headers.get("ETag").filter(|_| fetch.reply.content.as_ref() == Some(content))?;
            Some((fetch.reply.status == 304 || fetch.reply.headers.has("Content-Encoding"), tag.to_owned()))
        });
        // A proxy compresses the uncompressed body, so the ETags that came with that one go first.
        sent.sort_by_key(|(is_other, _)| *is_other);
        let sent: Vec<String> = sent.into_iter().map(|(_, tag)| tag).collect();
        // A proxy that changes an ETag keeps the origin's text inside it.
        let is_source = |sent: &&String| etag.as_ref().is_some_and(|etag| etag.contains(sent.trim_start_matches("W/").trim_matches('"')));
        let origin_etag = sent.iter().find(|sent| etag.as_ref() == Some(sent)).or_else(|| sent.iter().find(is_source)).cloned();
        Some(CachedCopy { etag, origin_etag, last_modified: header("Last-Modified"), version: content.version })
    }
}
