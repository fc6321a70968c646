//! What a watcher is shown of a key: what it holds at the moment.

use std::sync::Arc;

use isochrone_config::{Keeping, Mode};
use isochrone_edge::{Happened, Refusal, revision_version};
use isochrone_ident::{Hlc, Key, Kind, Namespace, Version, WallMicros};
use isochrone_quorum::{Content, Effect, Envelope, KeyName, Outcome, Revision, Want, Wish};
use isochrone_replica::{Noted, Record, Session, State};
use tokio::time::Instant;

use super::history::{EarlierWrite, UntoldWrites};
use crate::cluster::view::ClusterView;
use crate::eventual::find::WantedKey;
use crate::options::Mutation;
use crate::watch::WatchService;
use crate::wire::error::ExchangeError;

/// Answers from before a change that are not taken for the last word.
const EARLY_MAX: u32 = 4;

/// Whoever answers for a key has yet to hear of a change that somebody else has told of.
pub(super) struct UnheardChange;

/// What a key holds, as an event tells it.
#[derive(Debug, Clone)]
pub(super) struct ShownState {
    pub(super) version: Version,
    pub(super) happened: Happened,
    /// When the value expires, the clocks' allowed difference not included.
    pub(super) expires: Option<WallMicros>,
    /// Whether whoever told it may lack something later that a watcher was shown at another daemon.
    pub(super) is_doubtful: bool,
    /// Of a strong key: the writes before this one that were not told.
    pub(super) earlier: Vec<EarlierWrite>,
}

impl ShownState {
    fn new(version: Version, happened: Happened) -> Self {
        Self { version, happened, expires: None, is_doubtful: false, earlier: Vec::new() }
    }

    /// Whether it is of a strong key.
    pub(super) fn is_strong(&self) -> bool {
        self.version == revision_version(self.version.hlc.0)
    }

    /// Of a record; `None` for one that is no value's.
    pub(super) fn of_record(record: &Record, now: WallMicros, skew_ms: u64) -> Option<Self> {
        match &record.state {
            State::Live(live) if record.is_visible(now, skew_ms) => {
                let happened = Happened::Put(live.value.clone());
                Some(Self { expires: live.expires_at, ..Self::new(record.version, happened) })
            }
            State::Live(_) => Some(Self::new(record.version, Happened::Expire)),
            State::Tombstone => Some(Self::new(record.version, Happened::Delete)),
            State::Typed(_) => None,
        }
    }

    /// Of a strong register: its value alone, whatever else it carries. `None` for one that was never written.
    pub(super) fn of_envelope(envelope: &Envelope, now: WallMicros, skew_ms: u64) -> Option<Self> {
        if envelope.revision.0 == 0 {
            return None;
        }
        let version = revision_version(envelope.revision.0);
        let was_expiry = || envelope.ring.last().is_some_and(|last| last.revision == envelope.revision && last.effect == Effect::Expired);
        Some(match (&envelope.content, envelope.live(now, skew_ms.saturating_mul(1000))) {
            (_, Some(value)) => Self { expires: value.expires, ..Self::new(version, Happened::Put(value.bytes.clone())) },
            (Content::Live(_), None) => Self::new(version, Happened::Expire),
            (Content::Tombstone, None) if was_expiry() => Self::new(version, Happened::Expire),
            (_, None) => Self::new(version, Happened::Delete),
        })
    }
}

/// Whether the state shows what was noted. A strong one may be older: what was accepted need not have been chosen.
fn is_there(shown: Option<&ShownState>, noted: &Noted) -> bool {
    let is_strong = noted.version == revision_version(noted.version.hlc.0);
    is_strong || shown.is_some_and(|shown| shown.version >= noted.version)
}

impl WatchService {
    /// What this daemon's own store holds of a key that it is a replica of. A record that was forgotten since it expired is told by its note.
    pub(super) fn show_here(&self, ns: &Namespace, noted: &Noted) -> Result<Option<ShownState>, ExchangeError> {
        let slot = ClusterView::slot(ns, noted.key.as_bytes());
        let record = self.store.get(slot, ns, Kind::Value, noted.key.as_bytes())?;
        Ok(match record {
            Some(record) => ShownState::of_record(&record, self.local.now(), self.local.options.clock.ahead_ms_max),
            None => self.show_forgotten(ns, noted, true),
        })
    }

    /// A key has changed and nothing is held of it any more: it had expired, or its delete was forgotten since. What may be evicted may be elsewhere still.
    ///
    /// What it held last is forgotten, too. That came with what was noted or after it, and a watcher may have been told it. No write at or before [`WatchService::stable`] can still arrive,
    /// and what is forgotten here was written by then: so that is when the key was gone. Another replica may have forgotten something later, which makes it doubtful.
    fn show_forgotten(&self, ns: &Namespace, noted: &Noted, is_here: bool) -> Option<ShownState> {
        let is_durable = self.local.view.load().namespace(ns).is_some_and(|spec| spec.keeping == Keeping::Durable);
        let happened = if noted.is_expiry { Happened::Expire } else { Happened::Delete };
        let version = Version { hlc: noted.version.hlc.max(self.watermarks.stable()), ..noted.version };
        (noted.is_expiry || is_durable).then(|| ShownState { is_doubtful: !is_here, ..ShownState::new(version, happened) })
    }

    /// What a key holds, wherever that is known: no older than what was noted. Asks until somebody answers. `None`: nothing to tell.
    ///
    /// Where others keep the key, the answer may still be from before the change. Then it is asked again, a few times. After that nothing is told: whoever answers has yet
    /// to hear of the change, and will tell of it then. `brought` is what watchers were shown elsewhere.
    pub(super) async fn show(
        self: Arc<Self>,
        ns: Namespace,
        noted: Noted,
        untold: UntoldWrites,
        brought: Arc<Session>,
    ) -> Result<Option<ShownState>, UnheardChange> {
        let mut backoff = self.local.options.resend_pauses();
        let mut early = 0;
        loop {
            match self.try_show(&ns, &noted, &untold).await {
                Ok(shown) if is_there(shown.as_ref(), &noted) => {
                    let Some(shown) = shown else { return Ok(None) };
                    return Ok(self.make_sure(&ns, &noted, shown, &brought).await);
                }
                Ok(_) if early == EARLY_MAX => return Err(UnheardChange),
                Ok(_) => early += 1,
                Err(refusal) => tracing::debug!(%ns, key = %noted.key, %refusal, "a watched key cannot be read now; trying again"),
            }
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    /// Another daemon's key may hold something later than it told, which a watcher was shown elsewhere: whoever has all of that knows. There may be nobody, for what was
    /// shown may have gone with a daemon.
    async fn make_sure(&self, ns: &Namespace, noted: &Noted, shown: ShownState, brought: &Session) -> Option<ShownState> {
        let (view, slot) = (self.local.view.load_full(), ClusterView::slot(ns, noted.key.as_bytes()));
        let spec = view.namespace(ns)?;
        if spec.mode == Mode::Strong || view.reads_here(spec, slot) || shown.version.hlc > brought.latest() {
            return Some(ShownState { is_doubtful: false, ..shown });
        }
        let deadline = Instant::now() + self.local.options.read_deadline;
        match self.reads.find(&view, &WantedKey { spec, slot, ns, kind: Kind::Value, key: &noted.key, session: brought, deadline }).await {
            Ok(found) => match found.record {
                Some(record) => ShownState::of_record(&record, self.local.now(), self.local.options.clock.ahead_ms_max),
                None => Some(shown).filter(|shown| !matches!(shown.happened, Happened::Put(_))),
            },
            Err(_) => Some(ShownState { is_doubtful: true, ..shown }),
        }
    }

    async fn try_show(&self, ns: &Namespace, noted: &Noted, untold: &UntoldWrites) -> Result<Option<ShownState>, Refusal> {
        let view = self.local.view.load_full();
        let Some(spec) = view.namespace(ns) else { return Ok(None) };
        let slot = ClusterView::slot(ns, noted.key.as_bytes());
        if spec.mode == Mode::Strong {
            return self.show_chosen(ns, &noted.key, untold).await;
        }
        if view.reads_here(spec, slot) {
            return self.show_here(ns, noted).map_err(|detail| Refusal::Internal { detail: detail.to_string().into() });
        }
        let deadline = Instant::now() + self.local.options.read_deadline;
        let wanted = WantedKey { spec, slot, ns, kind: Kind::Value, key: &noted.key, session: &Session::default(), deadline };
        let found = self.reads.find(&view, &wanted).await?;
        Ok(match found.record {
            Some(record) => ShownState::of_record(&record, self.local.now(), self.local.options.clock.ahead_ms_max),
            // Every replica has had it, so it was forgotten.
            None if noted.is_expiry || noted.version.hlc <= self.watermarks.stable() => self.show_forgotten(ns, noted, false),
            None => None,
        })
    }

    /// What a quorum has chosen.
    async fn show_chosen(&self, ns: &Namespace, key: &Key, untold: &UntoldWrites) -> Result<Option<ShownState>, Refusal> {
        let name = KeyName { namespace: ns.clone(), key: key.clone() };
        let deadline = Instant::now() + self.strong_path.strong.deadline_for(&name, 0);
        let finished = self.strong_path.operate(name.clone(), Wish::from(Want::Read), deadline).await;
        match finished.result {
            Ok(Outcome::Read(envelope)) => {
                let Some(envelope) = envelope.or_else(|| untold.forgotten(Hlc::at(self.local.now())).map(Arc::new)) else {
                    return Ok(None);
                };
                let mut shown = ShownState::of_envelope(&envelope, self.local.now(), self.local.options.clock.ahead_ms_max);
                if let Some(shown) = shown.as_mut().filter(|_| !self.local.options.breaks(Mutation::TellOnlyNewest)) {
                    shown.earlier = self.earlier_writes(name, &envelope, Revision(shown.version.hlc.0), untold).await;
                }
                Ok(shown)
            }
            other => Err(Refusal::NoQuorum { detail: format!("{other:?}").into() }),
        }
    }
}
