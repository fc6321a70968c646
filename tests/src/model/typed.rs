//! The history of all operations on counters, sets, maps and registers, by key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use isochrone_ident::Kind;

use super::counters::Counter;
use super::maps::{self, Map};
use super::ops::{Observer, OpId, OpLog, OpOutcome, Request};
use super::registers::Register;
use super::sets::Set;
use crate::history::Name;

/// A key with its type. Each type has its own key space.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypedKey {
    /// Its type.
    pub kind: Kind,
    /// Its namespace and key.
    pub name: Name,
}

impl fmt::Display for TypedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.name.0, self.name.1)
    }
}

impl TypedKey {
    /// Whether acknowledged writes must survive: the namespace is durable and the key does not expire.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        crate::cluster::is_durable(&self.name.0) && !self.expires()
    }

    /// Whether every write to it expires.
    #[must_use]
    pub fn expires(&self) -> bool {
        self.name.1.starts_with('x')
    }
}

/// A write to a counter, set, map or register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CrdtOp {
    /// Adds to a counter.
    Add(i64),
    /// Adds to a set and removes from it.
    Update {
        /// Members to add.
        add: Vec<String>,
        /// Members to remove.
        remove: Vec<String>,
    },
    /// Changes fields of a map, each once.
    Change(Vec<(String, maps::Change)>),
    /// Puts a register value that identifies the operation.
    Put {
        /// The operations whose values the context covers.
        replaces: BTreeSet<OpId>,
    },
}

impl CrdtOp {
    /// The type of key that it applies to.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Add(_) => Kind::Counter,
            Self::Update { .. } => Kind::Set,
            Self::Change(_) => Kind::Map,
            Self::Put { .. } => Kind::Register,
        }
    }
}

/// The observed state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum View {
    /// A counter's value.
    Counter(i64),
    /// A set's members.
    Set(BTreeSet<String>),
    /// A map's fields.
    Map(BTreeMap<String, maps::FieldValue>),
    /// The operations whose values a register holds.
    Register(BTreeSet<OpId>),
}

/// All client operations on counters, sets, maps and registers.
#[derive(Debug, Default)]
pub struct TypedHistory {
    ops: OpLog,
    ops_by_key: BTreeMap<TypedKey, Vec<OpId>>,
    counters: BTreeMap<Name, Counter>,
    sets: BTreeMap<Name, Set>,
    maps: BTreeMap<Name, Map>,
    registers: BTreeMap<Name, Register>,
    /// Retryable operations, by idempotency key.
    requests: BTreeMap<String, OpId>,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
}

impl TypedHistory {
    /// The id of the next operation, which its value encodes.
    #[must_use]
    pub fn next_id(&self) -> OpId {
        OpId(self.ops.count())
    }

    /// Records the start of a write.
    pub fn begin(&mut self, request: Request, typed_key: &TypedKey, op: CrdtOp) -> OpId {
        let (id, name) = (self.ops.begin(request), typed_key.name.clone());
        self.ops_by_key.entry(typed_key.clone()).or_default().push(id);
        match op {
            CrdtOp::Add(amount) => self.counters.entry(name).or_default().add(id, amount),
            CrdtOp::Update { add, remove } => self.sets.entry(name).or_default().update(id, &add, &remove),
            CrdtOp::Change(changes) => self.maps.entry(name).or_default().update(id, &changes),
            CrdtOp::Put { replaces } => self.registers.entry(name).or_default().put(id, replaces),
        }
        id
    }

    /// Records the start of a read.
    pub fn begin_read(&mut self, request: Request) -> OpId {
        self.ops.begin(request)
    }

    /// Records a retry of a write under its idempotency key.
    pub fn retry(&mut self, id: OpId, request: Request) {
        self.ops.retry(id, request);
    }

    /// Records the start of a write, or a retry if its idempotency key was used before.
    pub fn begin_or_retry(&mut self, request: Request, typed_key: &TypedKey, op: &CrdtOp, key: Option<&str>) -> OpId {
        if let Some(&id) = key.and_then(|key| self.requests.get(key)) {
            self.retry(id, request);
            return id;
        }
        let id = self.begin(request, typed_key, op.clone());
        self.requests.extend(key.map(|key| (key.to_owned(), id)));
        id
    }

    /// Records the outcome of one attempt at a write.
    pub fn end(&mut self, id: OpId, ending: OpOutcome, at: Duration) {
        self.acknowledged += u64::from(ending == OpOutcome::Acknowledged);
        self.ops.end(id, ending, at);
    }

    /// Records and checks the result of a read. `None` means that the key did not exist.
    ///
    /// # Errors
    /// A description of the violation, followed by the key's history.
    pub fn read(&mut self, id: OpId, at: Duration, typed_key: &TypedKey, shown: Option<&View>) -> Result<(), Vec<String>> {
        self.ops.end(id, OpOutcome::Acknowledged, at);
        self.check(Observer::Op(id), typed_key, shown)
    }

    /// Checks the state in the response to a write. It may lack updates, but must not contain any that no client made.
    ///
    /// # Errors
    /// A description of the violation, followed by the key's history.
    pub fn check_response(&self, id: OpId, typed_key: &TypedKey, shown: &View) -> Result<(), Vec<String>> {
        self.check_of(Observer::Op(id), typed_key, false, Some(shown))
    }

    /// Checks a key's final state. A key with a TTL must be gone.
    ///
    /// # Errors
    /// A description of the violation, followed by the key's history.
    pub fn check_end(&self, typed_key: &TypedKey, shown: Option<&View>) -> Result<(), Vec<String>> {
        if typed_key.expires() && shown.is_some() {
            return Err(vec![format!("{shown:?}, which should have expired")]);
        }
        self.check(Observer::End, typed_key, shown)
    }

    fn check(&self, observer: Observer, typed_key: &TypedKey, shown: Option<&View>) -> Result<(), Vec<String>> {
        self.check_of(observer, typed_key, typed_key.is_durable(), shown)
    }

    fn check_of(&self, observer: Observer, typed_key: &TypedKey, is_durable: bool, shown: Option<&View>) -> Result<(), Vec<String>> {
        let (ops, name) = (&self.ops, &typed_key.name);
        match (typed_key.kind, shown) {
            (Kind::Counter, None | Some(View::Counter(_))) => {
                let Some(counter) = self.counters.get(name) else { return unwritten(shown) };
                let value = shown.and_then(|view| if let View::Counter(value) = view { Some(*value) } else { None });
                counter.check(ops, observer, is_durable, value).map_err(|why| with_history(why, counter.describe_history(ops)))
            }
            (Kind::Set, None | Some(View::Set(_))) => {
                let Some(set) = self.sets.get(name) else { return unwritten(shown) };
                let members = shown.and_then(|view| if let View::Set(members) = view { Some(members) } else { None });
                set.check(ops, observer, is_durable, members.unwrap_or(&BTreeSet::new()))
            }
            (Kind::Map, None | Some(View::Map(_))) => {
                let Some(map) = self.maps.get(name) else { return unwritten(shown) };
                let fields = shown.and_then(|view| if let View::Map(fields) = view { Some(fields) } else { None });
                map.check(ops, observer, is_durable, fields.unwrap_or(&BTreeMap::new()))
            }
            (Kind::Register, None | Some(View::Register(_))) => {
                let Some(register) = self.registers.get(name) else { return unwritten(shown) };
                let values = shown.and_then(|view| if let View::Register(values) = view { Some(values) } else { None });
                let checked = register.check(ops, observer, is_durable, values.unwrap_or(&BTreeSet::new()));
                checked.map_err(|why| with_history(why, register.describe_history(ops)))
            }
            (kind, shown) => Err(vec![format!("{shown:?}, which is not a {kind}")]),
        }
    }

    /// See [`OpLog::mark_ageless`].
    pub fn mark_ageless(&mut self, id: OpId) {
        self.ops.mark_ageless(id);
    }

    /// Records a disk loss. See [`OpLog::lose_disk`].
    pub fn lose_disk(&mut self, daemon: usize, clean: Duration) {
        self.ops.lose_disk(daemon, clean);
    }

    /// See [`OpLog::replace_machine`].
    pub fn replace_machine(&mut self, daemon: usize) {
        self.ops.replace_machine(daemon);
    }

    /// Every key that may have been written to.
    #[must_use]
    pub fn keys(&self) -> Vec<TypedKey> {
        self.ops_by_key
            .iter()
            .filter(|(_, ops)| ops.iter().any(|&op| self.ops.maybe_seen(Observer::End, op)))
            .map(|(p, _)| p.clone())
            .collect()
    }
}

fn unwritten(shown: Option<&View>) -> Result<(), Vec<String>> {
    match shown {
        None => Ok(()),
        Some(view) => Err(vec![format!("{view:?}, but no client wrote to it")]),
    }
}

fn with_history(why: String, describe_history: Vec<String>) -> Vec<String> {
    std::iter::once(why).chain(describe_history).collect()
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Namespace;

    use super::super::ops::tests::at;
    use super::*;

    fn typed_key(kind: Kind, ns: &str, key: &str) -> TypedKey {
        TypedKey { kind, name: (Namespace::new(ns).expect("a name"), key.to_owned()) }
    }

    fn add(history: &mut TypedHistory, typed_key: &TypedKey, amount: i64) {
        let id = history.begin(at(0, 1), typed_key, CrdtOp::Add(amount));
        history.end(id, OpOutcome::Acknowledged, Duration::from_millis(2));
    }

    #[test]
    fn acknowledged_writes_must_survive_unless_they_expire_or_are_evictable() {
        let mut history = TypedHistory::default();
        let [lasting, expiring, cached] = [("data", "k"), ("data", "x"), ("cache", "k")].map(|(ns, key)| typed_key(Kind::Counter, ns, key));
        for typed_key in [&lasting, &expiring, &cached] {
            add(&mut history, typed_key, 3);
        }
        assert!(history.check_end(&lasting, None).is_err());
        assert!(history.check_end(&lasting, Some(&View::Counter(3))).is_ok());
        assert!(history.check_end(&expiring, Some(&View::Counter(3))).is_err());
        assert!(history.check_end(&expiring, None).is_ok());
        assert!(history.check_end(&cached, None).is_ok());
        assert!(history.check_end(&cached, Some(&View::Counter(6))).is_err());
    }

    #[test]
    fn a_key_shows_its_own_type_and_only_what_was_written_to_it() {
        let mut history = TypedHistory::default();
        let counter = typed_key(Kind::Counter, "data", "k");
        add(&mut history, &counter, 1);
        assert!(history.check_end(&counter, Some(&View::Set(BTreeSet::new()))).is_err());
        assert!(history.check_end(&typed_key(Kind::Set, "data", "k"), Some(&View::Set(BTreeSet::new()))).is_err());
        assert!(history.check_end(&typed_key(Kind::Counter, "data", "other"), Some(&View::Counter(0))).is_err());
        assert_eq!(history.keys(), [counter]);
    }
}
