//! What applications do with a cache. Each pattern checks what its application relies on.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::history::{History, Write};
use super::hot_keys;
use super::slow_database::RowChange;
use super::{Deployment, Report, Scale, Wrong};
use crate::redis::{CACHE, DATA, Reply};

const PAGES: usize = 900;
const HASHES: usize = 80;
/// Enough that only the changes of a hash are replicated.
pub(super) const FIELDS: usize = 20;
/// What the store counts for one of them, with its share of the hash's writers.
pub(super) const FIELD_BYTES: usize = 60;
pub(super) const TAGS: usize = 3;
pub(super) const LIMITERS: usize = 6;
const LIMIT: u64 = 5;
const PERMITS: usize = 2;

const TOUCH: &str = "if redis.call('exists',KEYS[1])==1 then redis.call('hset',KEYS[1],ARGV[1],ARGV[2]) end";
const INVALIDATE: &str = "local keys=redis.call('smembers',KEYS[1]) for _,key in ipairs(keys) do redis.call('del',key) end \
     redis.call('del',KEYS[1]) return keys";
const FIXED_WINDOW: &str = "local n=redis.call('incr',KEYS[1]) if n==1 then redis.call('pexpire',KEYS[1],ARGV[1]) end return n";
const SLIDING_WINDOW: &str = "redis.call('zremrangebyscore',KEYS[1],0,ARGV[1]-1000) local n=redis.call('zcard',KEYS[1]) \
     if n<tonumber(ARGV[3]) then redis.call('zadd',KEYS[1],ARGV[1],ARGV[2]) redis.call('pexpire',KEYS[1],3000) end return n";
const ACQUIRE: &str =
    "for _,key in ipairs(KEYS) do if redis.call('exists',key)==0 then redis.call('set',key,1,'ex',60) return key end end return false";

/// What the clients of one region know during a round.
#[derive(Default)]
pub(super) struct RegionState {
    logged_out: Vec<(u32, String)>,
    counts: BTreeSet<(usize, u64)>,
    /// The semaphore's keys that have a holder.
    permits: BTreeSet<String>,
    pub(super) hot_counts: Vec<u64>,
    /// A hot counter's values before and after it went back.
    pub(super) counter_resets: Vec<(u64, u64)>,
}

/// The state of all clients.
pub struct Applications<'a, D> {
    pub(super) deployment: &'a D,
    pub(super) scale: Scale,
    /// The results so far.
    pub report: RefCell<Report>,
    pub(super) history: RefCell<History>,
    pub(super) regions: RefCell<Vec<RegionState>>,
    /// The tagged entries, with the regions that have written or deleted each, and when.
    pub(super) tagged: RefCell<BTreeMap<String, Vec<(usize, Duration)>>>,
    pub(super) row_changes: RefCell<Vec<RowChange>>,
    /// Whether a load balancer would send clients to each daemon.
    pub(super) is_up: Vec<Cell<bool>>,
    pub(super) in_flight: Vec<Cell<usize>>,
    /// Whether no daemon crashes and every key has a reachable replica, so that each region must behave like one Redis.
    pub(super) is_exact: Cell<bool>,
    /// Every region has received the writes that ended before this time.
    pub(super) caught_up_at: Cell<Duration>,
    began: Instant,
    rng: RefCell<StdRng>,
    serial: Cell<u64>,
}

fn is_error(reply: &Reply) -> bool {
    match reply {
        Reply::Array(parts) => parts.iter().any(is_error),
        reply => matches!(reply, Reply::Error(_)),
    }
}

impl<'a, D: Deployment> Applications<'a, D> {
    /// Applications that have not sent anything yet.
    pub fn new(deployment: &'a D, scale: Scale, seed: u64) -> Self {
        Self {
            deployment,
            scale,
            report: RefCell::default(),
            history: RefCell::new(History::new(scale.cache_bytes() - hot_keys::bytes(scale.regions))),
            regions: RefCell::default(),
            tagged: RefCell::default(),
            row_changes: RefCell::default(),
            is_up: vec![Cell::new(true); scale.daemons()],
            in_flight: vec![Cell::new(0); scale.daemons()],
            is_exact: Cell::new(true),
            caught_up_at: Cell::default(),
            began: Instant::now(),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            serial: Cell::new(0),
        }
    }

    /// The time since the workload began.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// A random number below `end`.
    pub fn below(&self, end: usize) -> usize {
        self.rng.borrow_mut().random_range(0..end)
    }

    pub(super) fn next_serial(&self) -> u64 {
        self.serial.replace(self.serial.get() + 1)
    }

    pub(super) fn wrong(&self, kind: Wrong, detail: impl std::fmt::Display) {
        self.report.borrow_mut().wrong.push((kind, format!("at {:.3?}: {detail}", self.now())));
    }

    /// The daemon that a region's load balancer picks.
    pub(super) fn daemon_in(&self, region: usize) -> usize {
        let first = region + self.scale.regions * self.below(2);
        if self.is_up[first].get() { first } else { (first + self.scale.regions) % self.scale.daemons() }
    }

    pub(super) fn page(&self, serial: u64) -> String {
        format!("{serial:012}{}", "x".repeat(self.scale.page_bytes))
    }

    /// Sends a pipeline to one of a region's daemons. `None` if any command failed.
    pub(super) async fn pipeline(&self, region: usize, database: u32, commands: Vec<String>) -> Option<Vec<Reply>> {
        let daemon = self.daemon_in(region);
        let summary = format!("{:.300}", commands[..commands.len().min(3)].join("; "));
        let sent_at = self.now();
        self.report.borrow_mut().commands += commands.len() as u64;
        self.in_flight[daemon].update(|count| count + 1);
        let replies = self.deployment.send(daemon, database, commands).await;
        self.in_flight[daemon].update(|count| count - 1);
        tracing::debug!("{sent_at:?} to {:?} at {daemon} in {database}: {summary}: {:.60}", self.now(), format!("{replies:?}"));
        if replies.as_ref().is_some_and(|replies| !replies.iter().any(is_error)) {
            return replies;
        }
        self.report.borrow_mut().errors += 1;
        let error = replies.into_iter().flatten().find(is_error);
        self.require_exact(false, Wrong::VisibleRestart, format_args!("daemon {daemon}: {summary:.60}: {error:?}"));
        None
    }

    pub(super) async fn send(&self, region: usize, database: u32, command: String) -> Option<Reply> {
        self.pipeline(region, database, vec![command]).await?.pop()
    }

    pub(super) fn require_exact(&self, holds: bool, kind: Wrong, detail: impl std::fmt::Display) {
        if !holds && self.is_exact.get() {
            self.wrong(kind, detail);
        }
    }

    /// Runs a pattern once. `None` if a command failed.
    pub(super) async fn step(&self, region: usize, client: usize) -> Option<()> {
        match (client, self.below(10)) {
            (0 | 1, _) => self.cache_aside(region).await,
            (2, choice) if choice < 2 => self.shared_tag(region).await,
            (2, _) => self.hash(region).await,
            (3, choice) if choice < 5 => self.api_cache_aside(region).await,
            (3, _) => self.api_map(region).await,
            (_, 0) => self.tagged_entry(region).await,
            (_, 1..=3) => self.session(region).await,
            (_, 4..=8) => self.rate_limiter(region).await,
            _ => futures_util::future::join_all((0..4).map(|_| self.semaphore(region))).await.into_iter().collect(),
        }
    }

    async fn write(&self, region: usize, key: &str, command: String, serial: Option<u64>, replaces_before: Duration) -> Option<()> {
        let bytes = if key.starts_with("hash") { FIELD_BYTES * FIELDS } else { command.len() };
        let reply = self.send(region, CACHE, command).await;
        self.history.borrow_mut().record(key, Write::new(serial, self.now(), reply.is_some(), replaces_before), bytes);
        reply.map(drop)
    }

    async fn cache_aside(&self, region: usize) -> Option<()> {
        let key = format!("page:{}", self.below(PAGES));
        match self.below(10) {
            0 | 1 => return self.write(region, &key, format!("DEL {key}"), None, self.now()).await,
            // A region that has not received the page cannot expire it.
            2 => return self.write(region, &key, format!("PEXPIRE {key} 1"), None, self.caught_up_at.get()).await,
            3..=5 if self.send(region, CACHE, format!("EXISTS {key}")).await?.number()? == 1 => return Some(()),
            _ => {}
        }
        let serial = self.next_serial();
        let command = format!("SET {key} {}", self.page(serial));
        self.write(region, &key, command, Some(serial), self.now()).await
    }

    /// A hash is written whole, and then touched if it exists. Its field `extra` comes and goes.
    async fn hash(&self, region: usize) -> Option<()> {
        let key = format!("hash:{}", self.below(HASHES));
        self.history.borrow_mut().touch(&key);
        let serial = self.next_serial();
        match self.below(10) {
            0..=2 => {
                let fields = Vec::from_iter((0..FIELDS).map(|field| format!("f{field} {serial}"))).join(" ");
                self.write(region, &key, format!("HSET {key} extra {serial} {fields}"), Some(serial), self.caught_up_at.get()).await
            }
            3 => self.write(region, &key, format!("HDEL {key} extra"), None, self.caught_up_at.get()).await,
            4..=7 => self.send(region, CACHE, format!("EVAL \"{TOUCH}\" 1 {key} f{} {serial}", self.below(FIELDS))).await.map(drop),
            _ => self.send(region, CACHE, format!("HKEYS {key}")).await.map(|fields| self.check_fields(region, &key, &fields)),
        }
    }

    pub(super) fn check_fields(&self, region: usize, key: &str, fields: &Reply) {
        let Reply::Array(names) = fields else { return };
        if !names.is_empty() && names.iter().filter(|name| name.text() != Some("extra")).count() != FIELDS {
            self.wrong(Wrong::PartOfKey, format_args!("{key} in region {region} has the fields {fields}"));
        }
    }

    /// The tags are durable, because an entry may escape a tag that was evicted.
    async fn tagged_entry(&self, region: usize) -> Option<()> {
        let tag = self.below(TAGS);
        if self.below(3) == 0 {
            return self.invalidate(region, tag).await;
        }
        let entry = format!("entry:{}", self.next_serial());
        let commands = vec!["MULTI".into(), format!("SET {entry} 1 EX 300"), format!("SADD tag:{tag} {entry}"), "EXEC".into()];
        self.pipeline(region, DATA, commands).await?;
        self.tagged.borrow_mut().entry(entry).or_default().push((region, self.now()));
        Some(())
    }

    pub(super) async fn invalidate(&self, region: usize, tag: usize) -> Option<()> {
        let reply = self.send(region, DATA, format!("EVAL \"{INVALIDATE}\" 1 tag:{tag}")).await;
        let mut tagged = self.tagged.borrow_mut();
        let Some(Reply::Array(deleted)) = reply else {
            // A crash may have interrupted it between the set and the entries.
            tagged.clear();
            return None;
        };
        for entry in deleted.iter().filter_map(Reply::text) {
            if let Some(writes) = tagged.get_mut(entry) {
                writes.push((region, self.now()));
            }
        }
        Some(())
    }

    async fn session(&self, region: usize) -> Option<()> {
        let database = [CACHE, DATA][self.below(2)];
        let key = format!("session:{}", self.next_serial());
        self.send(region, database, format!("SET {key} user EX 60")).await?;
        let extended = self.send(region, database, format!("EXPIRE {key} 60")).await?;
        self.require_exact(database == CACHE || extended.number() == Some(1), Wrong::VisibleRestart, format_args!("{key} was lost"));
        self.send(region, database, format!("DEL {key}")).await?;
        self.regions.borrow_mut()[region].logged_out.push((database, key));
        let (database, key) = {
            let logged_out = &self.regions.borrow()[region].logged_out;
            logged_out[logged_out.len() - 1 - self.below(logged_out.len().min(4))].clone()
        };
        let reply = self.send(region, database, format!("GET {key}")).await?;
        self.require_exact(reply == Reply::Nil, Wrong::VisibleRestart, format_args!("the logout of {key} was undone"));
        Some(())
    }

    async fn rate_limiter(&self, region: usize) -> Option<()> {
        let database = [CACHE, DATA][self.below(2)];
        let number = self.below(LIMITERS);
        let key = format!("limiter:{number}");
        if self.below(4) == 0 {
            self.send(region, database, format!("DEL {key}")).await?;
        } else if number > 0 {
            self.send(region, database, format!("EVAL \"{FIXED_WINDOW}\" 1 {key} {}", 500 * number * number)).await?;
        } else {
            let arguments = format!("{} {} {LIMIT}", self.now().as_millis(), self.next_serial());
            let size = self.send(region, database, format!("EVAL \"{SLIDING_WINDOW}\" 1 {key} {arguments}")).await?.number()?;
            if size > LIMIT * self.scale.regions as u64 {
                self.wrong(Wrong::EndlessLimiter, format_args!("{key} has {size} members"));
            }
        }
        self.check_limiter(region, database, self.below(LIMITERS)).await?;
        let key = format!("count:{}:{region}:{number}", self.report.borrow().rounds);
        let count = self.send(region, DATA, format!("EVAL \"{FIXED_WINDOW}\" 1 {key} 120000")).await?.number()?;
        let is_new = self.regions.borrow_mut()[region].counts.insert((number, count));
        self.require_exact(is_new, Wrong::VisibleRestart, format_args!("{key} counted {count} twice"));
        Some(())
    }

    pub(super) async fn check_limiter(&self, region: usize, database: u32, number: usize) -> Option<()> {
        if self.send(region, database, format!("PTTL limiter:{number}")).await?.text() == Some("-1") {
            self.wrong(Wrong::EndlessLimiter, format_args!("limiter:{number} of database {database} has no TTL in region {region}"));
        }
        Some(())
    }

    async fn semaphore(&self, region: usize) -> Option<()> {
        // Each second has its own keys, so that all combinations of homes occur.
        let second = self.now().as_secs();
        let keys = Vec::from_iter((0..PERMITS).map(|permit| format!("permit:{second}:{region}:{permit}"))).join(" ");
        let Reply::Text(permit) = self.send(region, DATA, format!("EVAL \"{ACQUIRE}\" {PERMITS} {keys}")).await? else { return Some(()) };
        let was_free = self.regions.borrow_mut()[region].permits.insert(permit.clone());
        self.require_exact(was_free, Wrong::TooManyHolders, format_args!("{permit} has two holders"));
        sleep(Duration::from_millis(30)).await;
        self.regions.borrow_mut()[region].permits.remove(&permit);
        self.send(region, DATA, format!("DEL {permit}")).await.map(drop)
    }
}
