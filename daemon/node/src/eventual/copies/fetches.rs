//! Request collapsing: concurrent reads of a key with remote replicas share one fetch.
//!
//! A fetch in flight is treated like a copy that has yet to arrive. An invalidation or a local write of its key takes it off the list, so
//! later reads start another. A read that joins a fetch uses its response only if that would be valid as a copy. Otherwise it needs a fetch
//! that began after the read did.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use isochrone_command::Refusal;
use isochrone_ident::{Key, Kind, Namespace, lock};
use isochrone_replica::{KeyHash, Session};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::cluster::view::ClusterView;
use crate::eventual::find::KeyLookup;
use crate::eventual::read::ReadPath;
use crate::wire::ReadResponse;
use crate::wire::error::ExchangeError;

/// How many fetches of one key can be joined at a time. Each is for another session.
const SESSIONS_MAX: usize = 16;

/// A replica's response, or why none responded.
pub(crate) type FetchResult = Result<ReadResponse, String>;

struct Fetch {
    /// Fetches are numbered in the order in which they begin.
    number: u64,
    name: (Namespace, Kind, Key),
    session: Session,
    /// Closes without a result if the read that runs the fetch is cancelled, or times out.
    result: watch::Receiver<Option<FetchResult>>,
}

#[derive(Default)]
struct FetchList {
    by_key: BTreeMap<KeyHash, Vec<Fetch>>,
    begun: u64,
}

/// The fetches that a read may join.
#[derive(Default)]
pub(super) struct SharedFetches {
    list: Mutex<FetchList>,
    /// The number of listed keys. While it is zero, an invalidation takes no lock.
    keys: AtomicUsize,
}

enum Turn<'a> {
    Run(RunningFetch<'a>),
    Join(u64, watch::Receiver<Option<FetchResult>>),
}

/// Takes its fetch off the list when dropped.
struct RunningFetch<'a> {
    fetches: &'a SharedFetches,
    key: KeyHash,
    number: u64,
    result: watch::Sender<Option<FetchResult>>,
}

impl SharedFetches {
    /// Lets no further read join the fetches of a key.
    pub(super) fn invalidate(&self, key: KeyHash) {
        if self.keys.load(Ordering::SeqCst) > 0 {
            self.remove_if(key, |_| true);
        }
    }

    fn remove_if(&self, key: KeyHash, should_remove: impl Fn(&Fetch) -> bool) {
        let mut list = lock(&self.list);
        if let Some(fetches) = list.by_key.get_mut(&key) {
            fetches.retain(|fetch| !should_remove(fetch));
            if fetches.is_empty() {
                list.by_key.remove(&key);
            }
        }
        self.keys.store(list.by_key.len(), Ordering::SeqCst);
    }

    /// Joins the fetch for this key and session, or lists a new one.
    fn join_or_run(&self, wanted: &KeyLookup<'_>, session: &Session) -> Turn<'_> {
        let key = wanted.name().hash();
        let name = (wanted.ns.clone(), wanted.kind, wanted.key.clone());
        let list = &mut *lock(&self.list);
        let fetches = list.by_key.entry(key).or_default();
        if let Some(fetch) = fetches.iter().find(|fetch| fetch.name == name && fetch.session == *session) {
            return Turn::Join(fetch.number, fetch.result.clone());
        }
        list.begun += 1;
        let (sender, result) = watch::channel(None);
        if fetches.len() < SESSIONS_MAX {
            fetches.push(Fetch { number: list.begun, name, session: session.clone(), result });
        }
        self.keys.store(list.by_key.len(), Ordering::SeqCst);
        Turn::Run(RunningFetch { fetches: self, key, number: list.begun, result: sender })
    }
}

impl Drop for RunningFetch<'_> {
    fn drop(&mut self) {
        self.fetches.remove_if(self.key, |fetch| fetch.number == self.number);
    }
}

impl ReadPath {
    /// Like [`Self::fetch`], but shares the work with concurrent reads of the key.
    pub(crate) async fn fetch_shared(&self, view: &ClusterView, wanted: &KeyLookup<'_>) -> Result<FetchResult, Refusal> {
        let fetches = &self.copies.fetches;
        let begun_before = lock(&fetches.list).begun;
        let required = self.required_watermark(wanted.has_token);
        // Every replica has what is stable, so sessions that differ only in that get the same response.
        let mut session = Session::default();
        session.join(wanted.session);
        session.prune(self.watermarks.stable());
        loop {
            let (number, mut result) = match fetches.join_or_run(wanted, &session) {
                Turn::Join(number, result) => (number, result),
                Turn::Run(running) => {
                    let fetched = self.fetch(view, wanted).await?;
                    // The others may have more time than this read had.
                    if fetched.is_ok() || Instant::now() < wanted.deadline {
                        fetches.remove_if(running.key, |fetch| fetch.number == running.number);
                        running.result.send_replace(Some(fetched.clone()));
                    }
                    return Ok(fetched);
                }
            };
            let Ok(shared) = timeout_at(wanted.deadline, async { result.wait_for(Option::is_some).await.ok()?.clone() }).await else {
                return Ok(Err(ExchangeError::Deadline.to_string()));
            };
            let is_valid_copy = |response: &ReadResponse| response.ticket.is_some_and(|ticket| ticket.shown >= required);
            if let Some(shared) = shared.filter(|shared| number > begun_before || shared.as_ref().map_or(true, is_valid_copy)) {
                return Ok(shared);
            }
        }
    }
}
