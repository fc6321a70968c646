//! Starts a watch: decodes its cursor, waits for the writes that it has seen elsewhere, and adds it to the namespace's hub.

use std::sync::{Arc, Weak};
use std::time::Duration;

use isochrone_command::internal::KeyListener;
use isochrone_command::{Level, Receipt, Refusal, WatchCommand, Watching};
use isochrone_ident::{Namespace, lock};
use isochrone_replica::{ClusterTag, Cursor};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::backlog::ResumePoint;
use super::hub::{self, JoinRequest, Joiner};
use crate::cluster::residency::Residency;
use crate::watch::WatchService;

/// The number of attempts to join a hub. A hub may exit just as a watcher arrives, and a new one is then started.
const TRIES: usize = 3;

impl WatchService {
    /// Starts a watch.
    pub(crate) async fn watch(self: &Arc<Self>, command: WatchCommand) -> Result<Watching, Refusal> {
        let WatchCommand { ns, prefix, from, session, deadline } = command;
        self.check_watch(&ns)?;
        let full = || Refusal::Overloaded { queue: "`watch.watchers_max`".into(), retry_after: Duration::from_secs(1) };
        let _beginning = self.watches.begin(self.local.options.watch.watchers_max).ok_or_else(full)?;
        let session = self.sessions.session_of(session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        self.sessions
            .catch_up(&session, deadline)
            .await
            .map_err(|lack| self.sessions.behind(&lack, "a watch cannot be forwarded to another daemon"))?;
        let from = match from {
            Some(text) => Some(self.resume_point(&ns, &text, deadline).await?),
            None => None,
        };
        for _ in 0..TRIES {
            let (reply, begun) = oneshot::channel();
            let join = JoinRequest { joiner: Joiner::Watcher { prefix: prefix.clone(), from: from.clone(), reply }, until: deadline };
            if self.hub(&ns)?.send(join).await.is_ok()
                && let Ok(begun) = begun.await
            {
                let region = self.local.me.region.clone();
                let receipt = Receipt { consistency: Level::Local, region, age_ms: None, session: None, path: None };
                return begun.map(|news| Watching { receipt, news });
            }
        }
        Err(Refusal::NotReady { detail: "it is closing its watches".into() })
    }

    /// Adds a listener, which learns of every change from then on.
    pub(crate) async fn listen(self: &Arc<Self>, ns: &Namespace, listener: Weak<dyn KeyListener>) -> Result<(), Refusal> {
        self.check_watch(ns)?;
        // The hub would read and keep the values (P10).
        if self.local.view.load().residency([ns]) == Residency::Outside
            && listener.upgrade().is_some_and(|listener| listener.wants_states())
        {
            let asked = "a keyspace notification outside the namespace's regions".into();
            return Err(Refusal::WrongMode { ns: ns.clone(), asked, allowed_by: "stay_in_regions = false".into() });
        }
        for _ in 0..TRIES {
            let (reply, begun) = oneshot::channel();
            let joiner = Joiner::Listener { listener: Weak::clone(&listener), reply };
            if self.hub(ns)?.send(JoinRequest { joiner, until: Instant::now() + self.local.options.read_deadline }).await.is_ok()
                && let Ok(begun) = begun.await
            {
                return begun;
            }
        }
        Err(Refusal::NotReady { detail: "it is closing its watches".into() })
    }

    fn check_watch(&self, ns: &Namespace) -> Result<(), Refusal> {
        if *self.watches.closing.borrow() || *self.local.stop.borrow() {
            return Err(Refusal::NotReady { detail: "it is stopping".into() });
        }
        if !self.local.is_member() {
            return Err(Refusal::NotReady { detail: "it has not joined its cluster yet".into() });
        }
        if self.local.view.load().namespace(ns).is_none() {
            return Err(Refusal::NoSuchNamespace(ns.clone()));
        }
        Ok(())
    }

    /// Decodes a cursor, and waits until this daemon has the writes that the watcher has seen.
    async fn resume_point(&self, ns: &Namespace, text: &str, deadline: Instant) -> Result<ResumePoint, Refusal> {
        let (cluster, ahead_ms_max) = (ClusterTag::of(&self.local.cluster), self.local.options.clock.ahead_ms_max);
        let cursor = Cursor::decode(text, cluster, ns, self.local.now(), ahead_ms_max)
            .map_err(|bad| Refusal::CursorInvalid { detail: bad.to_string().into() })?;
        let lack = self.catch_up_watch(&cursor.shown, deadline).await;
        let has_others = lack.is_some_and(|lack| self.has_heard_all_but(lack.node, cursor.shown.latest()));
        Ok(ResumePoint { cursor: Arc::new(cursor), lack, has_others })
    }

    /// The join channel of a namespace's hub. The first watcher starts the hub.
    fn hub(self: &Arc<Self>, ns: &Namespace) -> Result<mpsc::Sender<JoinRequest>, Refusal> {
        let mut hubs = lock(&self.watches.hubs);
        hubs.retain(|_, hub| !hub.is_closed());
        if let Some(hub) = hubs.get(ns) {
            return Ok(hub.clone());
        }
        let hub = hub::start(self, ns).ok_or_else(|| Refusal::NoSuchNamespace(ns.clone()))?;
        hubs.insert(ns.clone(), hub.clone());
        Ok(hub)
    }
}
