//! Read copies of the keys that a daemon has written at a home in another region, so that it can read them back without a round trip.

use std::time::Duration;

use bytes::Bytes;
use isochrone_command::RedisBatch;
use isochrone_ident::{Hlc, Key, Kind, NodeId};
use isochrone_replica::{Opening, Record, Session, State};
use isochrone_store::internal::{Access, Lookup, StoredKey};
use tokio::time::Instant;

use super::RedisPath;
use super::messages::WrittenState;
use super::shape::BatchShape;
use crate::cluster::view::ClusterView;
use crate::eventual::copies::CopiedKey;
use crate::eventual::find::KeyLookup;

/// A batch with more keys is a bulk load, and gets no copies.
const KEYS_MAX: usize = 32;
/// The largest state that is sent back. A string that the sender has itself does not count.
const STATE_BYTES_MAX: usize = 1 << 10;
/// How long a response may be delayed for the sake of its copies.
const ANNOUNCEMENT_WAIT_MAX: Duration = Duration::from_millis(5);

impl RedisPath {
    /// Subscribes to the slots of `keys` at `home`. Returns the stream that will cover their copies, if it is open.
    pub(super) fn expect_written(&self, view: &ClusterView, batch: &RedisBatch, keys: &[Key], home: NodeId) -> Option<Opening> {
        let ns = &batch.database.namespace;
        if keys.len() > KEYS_MAX {
            return None;
        }
        let mut slots = keys.iter().map(|key| ClusterView::slot(ns, key.as_bytes()));
        let slot = slots.find(|slot| !view.is_full(self.local.id(), ns, *slot))?;
        self.reads.subscribe_at(home, slot);
        Some(self.reads.copy_request(home, &CopiedKey { ns, kind: Kind::Value, key: keys.first()?.as_bytes() })?.opening)
    }

    /// The states of a batch's keys, for the daemon that forwarded it.
    pub(super) async fn written_states(&self, batch: &RedisBatch, sender: NodeId, opening: Opening) -> Vec<WrittenState> {
        // A write to the cache is announced a millisecond later. That would invalidate a copy with an earlier ticket.
        self.await_logged(Instant::now() + ANNOUNCEMENT_WAIT_MAX).await;
        let keys = BatchShape::of(&batch.commands, &[]).keys;
        let ns = &batch.database.namespace;
        let view = self.local.view.load();
        let Some(spec) = view.namespace(ns) else { return Vec::new() };
        let written = |key: Key| {
            let name = StoredKey { slot: ClusterView::slot(ns, key.as_bytes()), ns, kind: Kind::Value, key: key.as_bytes() };
            // A large collection would be read whole, only to be left out.
            if !matches!(self.store.lookup(name, Access::Use, true), Ok(Lookup::Hit(_))) {
                return None;
            }
            let mut state = self.reads.read_with_ticket(sender, ns, Kind::Value, &key, Some(opening)).ok()?;
            let record = state.record.as_mut()?;
            if !self.reads.states.is_complete(spec, Some(record)) || isochrone_replica::internal::lacks_bytes(record) {
                return None;
            }
            let mut value_at = None;
            if let State::Live(live) = &mut record.state {
                value_at = position_of(&batch.commands, &live.value);
                if value_at.is_some() {
                    live.value = Bytes::new();
                }
            }
            (record.bytes() <= STATE_BYTES_MAX && state.ticket.is_some()).then_some(WrittenState { key, state, value_at })
        };
        keys.iter().take(KEYS_MAX).cloned().filter_map(written).collect()
    }

    /// Keeps the states that `home` has sent with its clock. `commands` are those that it was sent.
    pub(super) fn keep_written(&self, batch: &RedisBatch, commands: &[Vec<Bytes>], written: Vec<WrittenState>, home: NodeId, clock: Hlc) {
        let ns = &batch.database.namespace;
        let view = self.local.view.load();
        let Some(spec) = view.namespace(ns) else { return };
        for WrittenState { key, mut state, value_at } in written {
            if let (Some((command, argument)), Some(Record { state: State::Live(live), .. })) = (value_at, &mut state.record) {
                let Some(value) = commands.get(command as usize).and_then(|arguments| arguments.get(argument as usize)) else { continue };
                // The argument shares the connection's buffer.
                live.value = Bytes::copy_from_slice(value);
            }
            let slot = ClusterView::slot(ns, key.as_bytes());
            let session = Session::default();
            let wanted = KeyLookup {
                spec,
                slot,
                ns,
                kind: Kind::Value,
                key: &key,
                session: &session,
                has_token: false,
                refuses_large: false,
                deadline: Instant::now(),
            };
            self.reads.store_copy(&wanted, home, &state, Some(clock));
        }
    }
}

/// The last command and argument that equal `value`.
fn position_of(commands: &[Vec<Bytes>], value: &Bytes) -> Option<(u32, u32)> {
    let mut commands = commands.iter().enumerate().rev();
    commands.find_map(|(command, arguments)| Some((command as u32, arguments.iter().position(|argument| argument == value)? as u32)))
}
