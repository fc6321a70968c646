//! A Stateright model of one evictable key at three replicas (C1, C2, C10). It merges real records.
//!
//! A link holds a state for any time, which covers partitions. Anti-entropy runs only after a crash, so it hides nothing. A record is
//! collected at any moment from the earliest that the rules allow.

#![expect(clippy::disallowed_types, reason = "Stateright returns a hash map, and no result depends on the order of one")]

use std::collections::HashMap;
use std::sync::Mutex;

use isochrone_ident::{Hlc, Incarnation, Kind, NodeId, Version, WallMicros};
use isochrone_replica::CollectionKind::Hash;
use isochrone_replica::internal::{
    after_collected, cache_hash, edit, eviction, evicts_edits, includes_write, oldest_write, served_version, string_of,
};
use isochrone_replica::{Edit, EditStamp, Live, Record};
use stateright::{Checker, Model, Property};

const REPLICAS: usize = 3;
const TICKS_PER_STEP: u64 = 10;

/// An index into [`Records`].
type RecordId = u16;
/// The number of a write. The first one has written a hash of two fields, and is settled.
type Time = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    EvictAsDelete,
    Backdate,
    CollectWhenStable,
    KeepEvictedEditsLocal,
    CollectDuringRecovery,
    SkipLostWrites,
    RecoverAlone,
    BeginAfterCollected,
}

/// What a check may do, each once and in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Event {
    /// Writes both fields.
    Fill,
    /// Writes one field, if the hash exists.
    Touch,
    /// Replaces the key with a string.
    Set,
    Evict,
    /// The replica loses its record, and keeps its log.
    Crash,
    /// It loses its log too, after its last write has reached another replica.
    LoseLog,
    /// A new replica takes its place, and fetches the key from the next one.
    Move,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Action {
    Happen(usize, usize),
    Send(usize, usize),
    Receive(usize, usize),
    Collect(usize),
    /// After a crash, a replica compares its key with another's.
    Compare(usize, usize),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Link {
    /// The time of the oldest log entry that was not sent.
    unsent: Option<Time>,
    in_flight: Option<(Time, RecordId)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Replica {
    record: Option<RecordId>,
    links: [Link; REPLICAS],
    /// Its latest write, while that is in its log.
    logged: Option<RecordId>,
    collected: Time,
    /// After a crash: its last promise, and the peers that it has yet to compare with.
    recovery: Option<(Time, [bool; REPLICAS])>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Cluster {
    replicas: [Replica; REPLICAS],
    has_happened: u8,
    now: Time,
    stable: Time,
    settled: Time,
    /// The next settled time, and the stable time that it waits for (R2).
    settling: (Time, Time),
    /// Nothing up to this time may be served in the end.
    removed: Hlc,
    /// The time of the latest string.
    string: Option<Hlc>,
    /// The time at which a hash was begun while nothing was in flight.
    begun: Option<Hlc>,
}

/// Each distinct record once, so that a state is small.
#[derive(Default)]
struct Records {
    all: Vec<Record>,
    ids: HashMap<Vec<u8>, RecordId>,
    merged: HashMap<[RecordId; 2], (RecordId, bool)>,
}

impl Records {
    fn id_of(&mut self, record: Record) -> RecordId {
        *self.ids.entry(postcard::to_vec(&record).expect("it encodes")).or_insert_with(|| {
            self.all.push(record);
            RecordId::try_from(self.all.len() - 1).expect("few records")
        })
    }

    /// Also returns whether the result must be logged.
    fn merge(&mut self, ids: [RecordId; 2]) -> (RecordId, bool) {
        if !self.merged.contains_key(&ids) {
            let [held, other] = ids.map(|id| self.all[usize::from(id)].clone());
            let is_logged = evicts_edits(&held, &other);
            let id = self.id_of(held.merge(other).expect("values merge"));
            self.merged.insert(ids, (id, is_logged && id != ids[0]));
        }
        self.merged[&ids]
    }
}

struct EvictionModel {
    events: Vec<Event>,
    bug: Option<Bug>,
    records: Mutex<Records>,
}

fn end_of(time: Time) -> Hlc {
    Hlc((u64::from(time) + 1) * TICKS_PER_STEP - 2)
}

fn version(time: Time, replica: usize) -> Version {
    Version { hlc: Hlc(u64::from(time) * TICKS_PER_STEP), node: NodeId(replica as u128 + 1), incarnation: Incarnation(1) }
}

fn with_fields(mut held: Option<Record>, names: &[&'static str], mut version: Version) -> Option<Record> {
    for name in names {
        let stamp = EditStamp { version, now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO };
        held = Some(edit(held, Edit::Set(Hash, (*name).into(), "value".into()), &stamp));
        version.hlc = version.hlc.next();
    }
    held
}

fn field_count(record: &Record) -> usize {
    record.as_object().filter(|object| object.collection_kind().is_some()).map_or(0, |object| object.elements(Hash).len())
}

fn others(replica: usize) -> impl Iterator<Item = usize> {
    (0..REPLICAS).filter(move |other| *other != replica)
}

impl Replica {
    fn oldest_undelivered(&self) -> Option<Time> {
        self.links.iter().flat_map(|link| [link.unsent, link.in_flight.map(|(time, _)| time)]).flatten().min()
    }
}

impl Cluster {
    fn log(&mut self, at: usize) {
        let replica = &mut self.replicas[at];

        for peer in others(at) {
            replica.links[peer].unsent.get_or_insert(self.now.max(self.stable + 1));
        }
    }

    fn is_quiet(&self) -> bool {
        self.replicas.iter().all(|replica| replica.oldest_undelivered().is_none() && replica.recovery.is_none())
    }
}

impl EvictionModel {
    fn record(&self, id: Option<RecordId>) -> Option<Record> {
        Some(self.records.lock().expect("not poisoned").all[usize::from(id?)].clone())
    }

    /// What each replica serves.
    fn served(&self, cluster: &Cluster) -> [Option<Record>; REPLICAS] {
        cluster.replicas.each_ref().map(|replica| self.record(replica.record).filter(|record| oldest_write(record).is_some()))
    }

    fn merge(&self, cluster: &mut Cluster, at: usize, id: Option<RecordId>) {
        let Some(id) = id else { return };
        let held = cluster.replicas[at].record.unwrap_or(id);
        let (merged, is_logged) = self.records.lock().expect("not poisoned").merge([held, id]);
        cluster.replicas[at].record = Some(merged);
        if is_logged && self.bug != Some(Bug::KeepEvictedEditsLocal) {
            cluster.log(at);
        }
    }

    fn write(&self, cluster: &mut Cluster, at: usize, record: Record) {
        let id = self.records.lock().expect("not poisoned").id_of(record);
        self.merge(cluster, at, Some(id));
        cluster.log(at);
        cluster.replicas[at].logged = Some(id);
    }

    fn evict(&self, cluster: &mut Cluster, at: usize, named: Hlc) {
        let made = version(cluster.now, at);
        let record = match self.bug {
            Some(Bug::EvictAsDelete) => Record::tombstone(made),
            Some(Bug::Backdate) => eviction(Kind::Value, named, Version { hlc: named.next(), ..made }),
            _ => eviction(Kind::Value, named, made),
        };
        cluster.removed = cluster.removed.max(named);
        self.write(cluster, at, record);
    }

    fn happen(&self, cluster: &mut Cluster, at: usize, event: Event) -> Option<()> {
        cluster.now += 1;
        let version = version(cluster.now, at);
        let replica = cluster.replicas[at].clone();
        let held = self.record(replica.record);
        match event {
            Event::Fill if held.as_ref().and_then(string_of).is_none() => {
                if held.is_none() && cluster.is_quiet() {
                    cluster.begun = Some(version.hlc);
                }
                let through = if self.bug == Some(Bug::BeginAfterCollected) { replica.collected } else { cluster.stable };
                let collected = if replica.recovery.is_some() { Hlc::ZERO } else { end_of(through) };
                self.write(cluster, at, with_fields(held.or_else(|| Some(after_collected(collected))), &["a", "b"], version)?);
            }
            Event::Touch if held.as_ref().is_some_and(|held| field_count(held) > 0) => {
                self.write(cluster, at, with_fields(held, &["a"], version)?)
            }
            Event::Set => {
                cluster.removed = version.hlc.previous();
                cluster.string = Some(version.hlc);
                self.write(cluster, at, Record::live(version, Live { value: "string".into(), content_type: None, expires_at: None }));
            }
            Event::Evict => self.evict(cluster, at, held.filter(|held| oldest_write(held).is_some())?.version.hlc),
            Event::Crash => self.crash(cluster, at),
            Event::LoseLog => self.lose_log(cluster, at)?,
            Event::Move if replica.oldest_undelivered().is_none() && cluster.replicas.iter().all(|replica| replica.recovery.is_none()) => {
                cluster.replicas[at] = Replica { record: cluster.replicas[(at + 1) % REPLICAS].record, ..Replica::default() };
                for peer in others(at) {
                    cluster.replicas[peer].links[at] = Link { unsent: cluster.replicas[peer].oldest_undelivered(), in_flight: None };
                }
            }
            Event::Fill | Event::Touch | Event::Move => return None,
        }
        Some(())
    }

    /// The replica reaches only the next one while it restores the writes in its log.
    fn crash(&self, cluster: &mut Cluster, at: usize) {
        let replica = &mut cluster.replicas[at];
        replica.record = None;
        replica.collected = 0;
        let promised = replica.oldest_undelivered().unwrap_or(cluster.now) - 1;
        replica.recovery = Some((promised, std::array::from_fn(|peer| peer != at)));
        if let Some(logged) = self.record(replica.logged)
            && self.bug != Some(Bug::SkipLostWrites)
        {
            self.merge(cluster, at, cluster.replicas[(at + 1) % REPLICAS].record);
            if !self.record(cluster.replicas[at].record).is_some_and(|held| includes_write(&held, logged.version)) {
                self.evict(cluster, at, logged.version.hlc);
            }
        }
    }

    fn lose_log(&self, cluster: &mut Cluster, at: usize) -> Option<()> {
        let lost = self.record(cluster.replicas[at].logged.take())?.version;
        others(at).find(|peer| self.record(cluster.replicas[*peer].record).is_some_and(|held| includes_write(&held, lost)))?;
        self.crash(cluster, at);
        cluster.replicas[at].links = Default::default();
        let (promised, _) = cluster.replicas[at].recovery?;
        if self.bug != Some(Bug::RecoverAlone) {
            for peer in others(at) {
                cluster.replicas[peer].recovery = Some((promised, std::array::from_fn(|other| other != peer)));
            }
        }
        Some(())
    }

    fn advance_watermarks(&self, cluster: &mut Cluster) {
        let mut stable = cluster.now;
        for replica in &mut cluster.replicas {
            match replica.oldest_undelivered() {
                Some(oldest) => stable = stable.min(oldest - 1),
                None => replica.logged = None,
            }
            if let Some((promised, _)) = replica.recovery
                && self.bug != Some(Bug::CollectDuringRecovery)
            {
                stable = stable.min(promised);
            }
        }
        cluster.stable = cluster.stable.max(stable);
        // Settling takes a promise that is made later, which a replica in recovery does not make.
        let is_held = self.bug != Some(Bug::CollectDuringRecovery) && cluster.replicas.iter().any(|replica| replica.recovery.is_some());
        while !is_held && cluster.stable >= cluster.settling.1 && cluster.settled < cluster.stable {
            cluster.settled = cluster.settling.0;
            cluster.settling = (cluster.stable, cluster.now);
        }
    }
}

impl Model for EvictionModel {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let record = with_fields(None, &["a", "b"], version(1, 0)).map(|hash| self.records.lock().expect("not poisoned").id_of(hash));
        let replicas = std::array::from_fn(|_| Replica { record, ..Replica::default() });
        vec![Cluster { replicas, now: 1, stable: 1, settled: 1, settling: (1, 1), ..Cluster::default() }]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        for (at, replica) in cluster.replicas.iter().enumerate() {
            // The replicas are alike until the first event.
            if at == 0 || cluster.has_happened != 0 {
                let left = (0..self.events.len()).filter(|index| cluster.has_happened >> index & 1 == 0);
                actions.extend(left.map(|index| Action::Happen(at, index)));
            }
            actions.push(Action::Collect(at));
            for peer in others(at) {
                match replica.links[peer] {
                    Link { in_flight: Some(_), .. } => actions.push(Action::Receive(at, peer)),
                    Link { unsent: Some(_), .. } => actions.push(Action::Send(at, peer)),
                    _ => {}
                }
                if replica.recovery.is_some_and(|(_, pending)| pending[peer]) {
                    actions.push(Action::Compare(at, peer));
                }
            }
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        let mut cluster = cluster.clone();
        match action {
            Action::Happen(at, index) => {
                cluster.has_happened |= 1 << index;
                self.happen(&mut cluster, at, self.events[index])?;
            }
            Action::Send(from, to) => {
                let Replica { links, record, .. } = &mut cluster.replicas[from];
                links[to].in_flight = links[to].unsent.take().zip(*record);
            }
            Action::Receive(from, to) => {
                let (_, id) = cluster.replicas[from].links[to].in_flight.take()?;
                self.merge(&mut cluster, to, Some(id));
            }
            Action::Collect(at) => {
                let through = if self.bug == Some(Bug::CollectWhenStable) { cluster.stable } else { cluster.settled };
                let replica = &mut cluster.replicas[at];
                self.record(replica.record).filter(|held| oldest_write(held).is_none() && held.version.hlc <= end_of(through))?;
                replica.record = None;
                replica.collected = through;
            }
            Action::Compare(at, peer) => {
                let theirs = cluster.replicas[peer].record;
                self.merge(&mut cluster, at, theirs);
                cluster.replicas[at].recovery.as_mut()?.1[peer] = false;
                cluster.replicas[at].recovery.take_if(|(_, pending)| !pending.contains(&true));
            }
        }
        self.advance_watermarks(&mut cluster);
        Some(cluster)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("whole", |model, cluster| model.served(cluster).iter().flatten().all(|held| field_count(held) != 1)),
            Property::<Self>::always("agreement", |model, cluster| {
                let hashes = || model.served(cluster).map(|served| served.as_ref().map(cache_hash));
                !cluster.is_quiet() || hashes().windows(2).all(|pair| pair[0] == pair[1])
            }),
            Property::<Self>::always("nothing returns", |model, cluster| {
                let removed = |replica: &Replica| if cluster.is_quiet() { cluster.removed } else { end_of(replica.collected.min(1)) };
                let served = model.served(cluster);
                cluster
                    .replicas
                    .iter()
                    .zip(served)
                    .all(|(replica, held)| held.is_none_or(|held| oldest_write(&held) > Some(removed(replica))))
            }),
            Property::<Self>::always("a string keeps its version", |model, cluster| {
                let has_own_version = |held: &Record| string_of(held).is_none_or(|(written, _)| served_version(held) == written);
                model.events.iter().any(|event| matches!(event, Event::Fill | Event::Touch))
                    || model.served(cluster).iter().flatten().all(has_own_version)
            }),
            Property::<Self>::always("a new hash survives", |model, cluster| {
                !cluster.is_quiet() || cluster.begun <= Some(cluster.removed) || model.served(cluster).iter().all(Option::is_some)
            }),
            Property::<Self>::always("a later string survives", |model, cluster| {
                let has_string = |served: &Option<Record>| served.as_ref().and_then(string_of).is_some();
                !cluster.is_quiet() || cluster.string <= Some(cluster.removed) || model.served(cluster).iter().all(has_string)
            }),
        ]
    }
}

/// Returns each property that does not hold, with the actions that break it.
fn violations(events: &[Event], bug: Option<Bug>) -> HashMap<&'static str, Vec<Action>> {
    let checker = EvictionModel { events: events.to_vec(), bug, records: Mutex::default() }.checker().spawn_bfs().join();
    checker.discoveries().into_iter().map(|(name, path)| (name, path.into_actions())).collect()
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the long run is chosen by the environment")]
fn c2_replicas_agree_on_a_whole_key_whatever_an_eviction_meets() {
    use Event::{Crash, Evict, Fill, LoseLog, Move, Set, Touch};
    let all = [Fill, Touch, Set, Evict, Crash, Move];
    let mut checks = Vec::from(all.map(|event| vec![Evict, event]));
    checks.extend([vec![Evict, Touch, Move], vec![Evict, Set, Crash], vec![Evict, LoseLog]]);
    if std::env::var("SEEDS").is_ok_and(|seeds| seeds == "long") {
        checks.extend([Touch, Set].map(|event| vec![Evict, event, LoseLog]));
        for (index, first) in all.into_iter().enumerate() {
            checks.extend(all[index + 1..].iter().map(|second| vec![Evict, first, *second]));
        }
    }
    let failed = Vec::from_iter(checks.iter().map(|events| (events, violations(events, None))).filter(|(_, found)| !found.is_empty()));
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
fn c2_the_model_needs_each_rule() {
    use Event::{Crash, Evict, Fill, LoseLog, Move, Set, Touch};
    let cases: [(Bug, &[Event], &str); 9] = [
        (Bug::EvictAsDelete, &[Evict, Touch], "whole"),
        (Bug::EvictAsDelete, &[Evict, Set], "a later string survives"),
        (Bug::Backdate, &[Evict], "nothing returns"),
        (Bug::CollectWhenStable, &[Evict, Touch], "nothing returns"),
        (Bug::KeepEvictedEditsLocal, &[Evict, Touch, Set], "agreement"),
        (Bug::CollectDuringRecovery, &[Evict, Crash], "nothing returns"),
        (Bug::SkipLostWrites, &[Set, Crash], "nothing returns"),
        (Bug::RecoverAlone, &[Set, LoseLog], "agreement"),
        (Bug::BeginAfterCollected, &[Evict, Fill, Move], "a new hash survives"),
    ];
    let missed = Vec::from_iter(cases.iter().filter(|(bug, events, property)| !violations(events, Some(*bug)).contains_key(property)));
    assert!(missed.is_empty(), "{missed:?}");
}
