//! Lists and follows the audit log.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use isochrone_edge::Refusal;
use isochrone_ident::WallClock;
use isochrone_node::{InternalNamespace, Node};
use serde_json::json;

use super::{AuditEvent, key_prefix};

const PAGE_KEYS: usize = 64;
const READS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A batch can appear this long after the time in its key, because of slow writes and clock differences.
const LATE_MS_MAX: u64 = 30_000;
/// How many event ids are remembered to drop duplicates.
const IDS_MAX: usize = 20_000;

struct AuditReader {
    node: Node,
    wall: WallClock,
    since_ms: u64,
    /// The listing continues after this key. `None` between two passes.
    after: Option<String>,
    /// Where the next pass starts: shortly before this one began.
    restart: String,
    /// The batches after `restart` that were read.
    read: BTreeSet<String>,
    ids: (BTreeSet<String>, VecDeque<String>),
}

/// JSON lines, in the order in which the cluster stored them. An empty line is a heartbeat, and a line with `error` ends the stream.
pub(super) async fn events(node: Node, wall: WallClock, since_ms: u64, follow: bool) -> Result<BoxStream<'static, Bytes>, Refusal> {
    let (after, restart) = (Some(key_prefix(since_ms.saturating_sub(LATE_MS_MAX))), recent_prefix(&wall));
    let mut reader = AuditReader { node, wall, since_ms, after, restart, read: BTreeSet::new(), ids: Default::default() };
    let first = reader.next_page().await?;
    let rest = stream::unfold(Some(reader), move |reader| async move {
        let mut reader = reader.filter(|reader| follow || reader.after.is_some())?;
        Some(match reader.next_page().await {
            Ok(lines) => (lines, Some(reader)),
            Err(error) => (format!("{}\n", json!({ "error": error.to_string() })).into(), None),
        })
    });
    Ok(stream::iter([first]).chain(rest).boxed())
}

fn recent_prefix(wall: &WallClock) -> String {
    key_prefix(wall().millis().saturating_sub(LATE_MS_MAX))
}

impl AuditReader {
    async fn next_page(&mut self) -> Result<Bytes, Refusal> {
        let after = match self.after.take() {
            Some(after) => after,
            None => {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.read = self.read.split_off(&self.restart);
                std::mem::replace(&mut self.restart, recent_prefix(&self.wall))
            }
        };
        let page = self.node.list_internal(InternalNamespace::Audit, &after, PAGE_KEYS).await?;
        let text = |key: &isochrone_ident::Key| String::from_utf8_lossy(key.as_bytes()).into_owned();
        let keys: Vec<_> = page.entries.iter().map(|entry| text(&entry.key)).filter(|key| !self.read.contains(key)).collect();
        let node = &self.node;
        let reads = keys.clone().into_iter().map(|key| async move { node.read_internal(InternalNamespace::Audit, &key).await });
        let batches: Vec<_> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;
        self.read.extend(keys.into_iter().filter(|key| *key > self.restart));
        self.after = page.next.as_ref().map(text);
        let lines = batches.iter().flatten().flat_map(|batch| batch.value.split_inclusive(|byte| *byte == b'\n'));
        let lines = lines.filter(|line| self.is_new(line)).collect::<Vec<_>>().concat();
        Ok(if lines.is_empty() { Bytes::from_static(b"\n") } else { lines.into() })
    }

    fn is_new(&mut self, line: &[u8]) -> bool {
        let (set, order) = &mut self.ids;
        let event = serde_json::from_slice::<AuditEvent>(line).ok();
        let Some(event) = event.filter(|event| event.at_ms >= self.since_ms && set.insert(event.id.clone())) else { return false };
        order.push_back(event.id);
        if order.len() > IDS_MAX {
            order.pop_front().inspect(|oldest| _ = set.remove(oldest));
        }
        true
    }
}
