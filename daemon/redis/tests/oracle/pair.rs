//! Sends the same commands to Redis, to this crate and optionally to a daemon, and compares the replies.

use std::time::{SystemTime, UNIX_EPOCH};

use isochrone_redis::{Protocol, Value};

use crate::redis::{Connection, Frame, Redis};
use crate::support::{Database, Words, words};

/// How far the clocks may be apart when the two run the same command on a busy machine.
const CLOCK_TOLERANCE_MS: i64 = 60_000;

pub(crate) struct Pair {
    pub(crate) database: Database,
    /// A daemon that must give the same replies as well.
    pub(crate) daemon: Option<Connection>,
    /// Whether the daemon's database is strong, and so has lists.
    pub(crate) is_strong: bool,
    /// Whether keyspace events are compared too.
    pub(crate) has_subscribers: bool,
    /// Whether collections can exceed one page of a scan.
    pub(crate) has_large_keys: bool,
    pub(crate) redis: Connection,
    pub(crate) server: Redis,
    protocol: Protocol,
    /// Printed with a difference.
    pub(crate) context: String,
}

impl Pair {
    pub(crate) fn new(protocol: Protocol) -> Self {
        let server = Redis::start();
        Self {
            database: Database::new(),
            daemon: None,
            is_strong: false,
            redis: server.connect(protocol),
            server,
            has_subscribers: false,
            has_large_keys: false,
            protocol,
            context: String::new(),
        }
    }

    /// Runs one command, or several in `MULTI`. Returns whether the last one succeeded.
    #[expect(clippy::disallowed_methods, reason = "Redis uses the real clock")]
    pub(crate) fn compare(&mut self, commands: &[Words]) -> bool {
        let expected = self.redis.run(commands);
        self.database.now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_millis() as i64;
        let replies = self.database.run(commands).iter().map(|reply| Frame::of(reply, self.protocol)).collect();
        assert_same(&format!("{} {:?}, crate:", self.context, self.protocol), commands, replies, &expected);
        if let Some(daemon) = &mut self.daemon {
            assert_same(&format!("{} {:?}, daemon:", self.context, self.protocol), commands, daemon.run(commands), &expected);
        }
        expected.last().is_some_and(|reply| reply.0 != b'-')
    }

    /// A daemon has no empty key.
    pub(crate) fn supports(&self, key: &[u8]) -> bool {
        self.daemon.is_none() || !key.is_empty()
    }

    pub(crate) fn compare_contents(&mut self, key: &[u8]) {
        let read = match self.database.replica.get(key).map(|entry| &entry.value) {
            Some(Value::Hash(_)) => "hgetall",
            Some(Value::Set(_)) => "smembers",
            Some(Value::SortedSet(_)) => "zrange 0 -1 withscores",
            Some(Value::List(_)) => "lrange 0 -1",
            _ => "get",
        };
        for mut command in [words(read), words("pexpiretime")] {
            command.insert(1, key.to_vec());
            self.compare(&[command]);
        }
    }

    /// Deletes keys that could expire in one of the two before the other.
    pub(crate) fn delete_expiring_keys(&mut self) {
        let soon_ms = self.database.now_ms + 10 * CLOCK_TOLERANCE_MS;
        let expiring = self.database.replica.iter().filter(|(_, entry)| entry.has_expired(soon_ms));
        expiring.map(|(key, _)| key.clone()).collect::<Vec<_>>().iter().for_each(|key| self.delete(key));
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        let command = vec![b"del".to_vec(), key.to_vec()];
        self.redis.call(&command);
        self.daemon.iter_mut().for_each(|daemon| _ = daemon.call(&command));
        self.database.run(&[command]);
    }
}

pub(crate) fn assert_same(context: &str, commands: &[Words], replies: Vec<Frame>, expected: &[Frame]) {
    assert_eq!(replies.len(), expected.len());
    for ((command, mut actual), mut expected) in commands.iter().zip(replies).zip(expected.iter().cloned()) {
        [&mut actual, &mut expected].into_iter().for_each(|frame| normalize(command, frame));
        let shown = |command: &Words| command.join(&b' ').escape_ascii().to_string();
        assert!(
            actual == expected || are_close_times(command, &actual, &expected),
            "{context} {:?} in {:?}\n   ours: {actual:?}\n  Redis: {expected:?}",
            shown(command),
            commands.iter().map(shown).collect::<Vec<_>>(),
        );
    }
}

/// The command's name, or that of the command which it passes to a script.
pub(crate) fn name_of(command: &Words) -> String {
    String::from_utf8_lossy(command.get(3).filter(|_| command[0] == b"eval").unwrap_or(&command[0])).to_lowercase()
}

/// Removes what Redis leaves unspecified.
fn normalize(command: &Words, frame: &mut Frame) {
    let sort = |frame: &mut Frame| frame.2.sort();
    match name_of(command).as_str() {
        "keys" | "smembers" | "sinter" | "sunion" | "sdiff" => sort(frame),
        "scan" | "sscan" => frame.2.iter_mut().for_each(sort),
        "randomkey" | "spop" | "srandmember" | "hrandfield" | "zrandmember" | "time" => frame.for_each(&|item| {
            if matches!(item.0, b'=' | b',') {
                item.1.clear();
            }
        }),
        // Whether Redis keeps the sign of a zero score depends on how it stores the set.
        name if name.starts_with('z') => frame.for_each(&|item| {
            if item.1 == b"-0" {
                item.1 = b"0".to_vec();
            }
        }),
        _ => {}
    }
    // A Lua number that is out of range saturates here. In Redis, the result depends on the processor.
    if command[0] == b"eval" {
        frame.for_each(&|item| {
            if item.0 == b':' && item.1 == i64::MAX.to_string().as_bytes() {
                item.1 = i64::MIN.to_string().into_bytes();
            }
        });
    }
    // Redis appends the script's line number to an error, and this crate does not.
    if frame.0 == b'-' {
        frame.1.truncate(frame.1.windows(17).position(|window| window == b", on @user_script").unwrap_or(frame.1.len()));
    }
}

fn are_close_times(command: &Words, actual: &Frame, expected: &Frame) -> bool {
    let tolerance = match name_of(command).as_str() {
        "pttl" | "pexpiretime" => CLOCK_TOLERANCE_MS,
        "ttl" | "expiretime" => CLOCK_TOLERANCE_MS / 1000,
        _ => return false,
    };
    let time = |frame: &Frame| String::from_utf8_lossy(&frame.1).parse::<i64>().ok().filter(|time| frame.0 == b':' && *time >= 0);
    time(actual).zip(time(expected)).is_some_and(|(actual, expected)| (actual - expected).abs() <= tolerance)
}
