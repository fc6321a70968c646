//! Real daemons, compared with Redis in each kind of database.
#![expect(clippy::disallowed_types, clippy::disallowed_macros, reason = "talks to real processes, and names the database that fails")]

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use isochrone_redis::Protocol;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::pair::{Pair, assert_same};
use crate::redis::{Connection, REPLY_TIMEOUT, Redis};
use crate::support::words;
use crate::{PROTOCOLS, compare_generated, seeds};

/// An evictable, a durable and a strong namespace.
pub(crate) const DATABASES: [u8; 3] = [0, 1, STRONG_DATABASE];
pub(crate) const STRONG_DATABASE: u8 = 2;

/// Commands that depend on the state of their connection, and some that change keys. Each has exactly one reply.
const SESSION_COMMANDS: &str = "
    multi; multi; multi; exec; exec; exec; exec; discard; watch a; watch a b; unwatch; set a 1; set a 1; incr a; incr b; del a b; get a;
    sadd b x; expire a 100000; persist a; mget a b; ping; ping x; echo x; get; nothing x; multi x; client setname n; client getname; dbsize";

/// A running `isochrone dev`. Its daemons exit when it does.
pub(crate) struct Cluster {
    process: Child,
    addresses: Vec<String>,
    _directory: tempfile::TempDir,
}

impl Cluster {
    pub(crate) fn start(regions: u8) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(std::env::var_os("ISOCHRONE_BINARY").expect("ISOCHRONE_BINARY, which tests/oracle/run sets"));
        command.args(["dev", "-o", "json", "--port-base", "0", "--delay-scale", "0", "--regions", &regions.to_string(), "--data-dir"]);
        let mut process = command.arg(directory.path().join("dev")).env_clear().stdout(Stdio::piped()).spawn().expect("the binary");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
        let ready: serde_json::Value = serde_json::from_str(&line).expect("the ready message");
        let address = |region: &serde_json::Value| region["redis"].as_str().expect("a URL").replace("redis://", "");
        Self { process, addresses: ready["regions"].as_array().expect("regions").iter().map(address).collect(), _directory: directory }
    }

    pub(crate) fn connect_to(&self, daemon: usize, protocol: Protocol) -> Connection {
        let stream = TcpStream::connect(&self.addresses[daemon]).expect("a connection");
        stream.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a timeout");
        Connection::new(stream, protocol)
    }

    /// Connects to the first daemon, and empties the database.
    pub(crate) fn connect(&self, database: u8, protocol: Protocol) -> Connection {
        let mut connection = self.connect_to(0, protocol);
        for reply in connection.pipeline(&[words(&format!("select {database}")), words("flushdb")]) {
            assert_eq!(reply.1, b"OK", "{reply:?}");
        }
        connection
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        _ = Command::new("sh").args(["-c", &format!("kill {}", self.process.id())]).status();
        _ = self.process.wait();
    }
}

fn compare_databases(cluster: &Cluster, steps: usize) {
    for (seed, database) in seeds().flat_map(|seed| DATABASES.map(|database| (seed, database))) {
        let protocol = PROTOCOLS[seed as usize % 2];
        let mut pair = Pair::new(protocol);
        pair.daemon = Some(cluster.connect(database, protocol));
        pair.is_strong = database == STRONG_DATABASE;
        println!("database {database}");
        assert!(compare_generated(&mut pair, seed * 3 + u64::from(database), steps).len() > 70);
    }
}

#[test]
fn a_daemon_that_replicates_every_key_gives_the_same_replies() {
    compare_databases(&Cluster::start(3), 1000);
}

#[test]
fn a_daemon_whose_keys_are_in_several_regions_gives_the_same_replies() {
    let cluster = Cluster::start(5);
    compare_databases(&cluster, 400);
    compare_long_floats(&cluster);
}

/// A script's increments are repeated at the homes of its keys. That must not round their operands to an `f64`.
fn compare_long_floats(cluster: &Cluster) {
    let script = "for i = 1, 20 do redis.call('incrbyfloat', 's' .. i, ARGV[1]) redis.call('hincrbyfloat', 'h' .. i, 'f', ARGV[1]) end";
    let redis = Redis::start();
    let mut ours = cluster.connect(1, Protocol::Resp3);
    let mut theirs = redis.connect(Protocol::Resp3);
    let mut commands = vec![["eval", script, "0", "123456789.123456789"].map(Vec::from).to_vec()];
    commands.extend((1..=20).flat_map(|key| [words(&format!("get s{key}")), words(&format!("hget h{key} f"))]));
    for pipeline in commands.chunks(1) {
        assert_same("long floats:", pipeline, ours.pipeline(pipeline), &theirs.pipeline(pipeline));
    }
}

#[test]
fn pipelines_and_transactions_of_two_connections_get_the_same_replies() {
    let cluster = Cluster::start(5);
    let commands: Vec<_> = SESSION_COMMANDS.split(';').map(|line| words(line.trim())).collect();
    for (seed, database) in seeds().flat_map(|seed| DATABASES.map(|database| (seed, database))) {
        let (redis, protocol, mut random) = (Redis::start(), PROTOCOLS[seed as usize % 2], StdRng::seed_from_u64(seed));
        let mut clients = [(); 2].map(|()| (cluster.connect(database, protocol), redis.connect(protocol)));
        for step in 0..600 {
            let (ours, theirs) = &mut clients[random.random_range(0..2)];
            let pipeline = Vec::from_iter((0..random.random_range(1..6)).map(|_| commands.choose(&mut random).expect("a command").clone()));
            let context = format!("seed {seed}, database {database}, step {step}:");
            assert_same(&context, &pipeline, ours.pipeline(&pipeline), &theirs.pipeline(&pipeline));
        }
    }
}

#[test]
fn a_command_that_leaves_a_strong_key_as_it_was_aborts_a_watch_only_if_it_does_in_redis() {
    let commands = "
        sadd set a; sadd set a b; srem set b; smove other set a; spop set 0; zadd sorted 1 a; zadd sorted 2 a; zincrby sorted 0 a;
        zadd sorted nx 2 a; zrem sorted b; zremrangebyscore sorted 5 6; hset hash a 1; hsetnx hash a 2; hdel hash b; hincrby hash a 0;
        set text 1; setnx text 2; incrby text 0; persist text; getex text; rename text text; lrem list 0 b; lset list 0 a; lpop list 0;
        linsert list before b c; del missing; getdel missing; expire missing 9; sinterstore missing missing";
    let setup = "
        del set sorted hash list; sadd set a; sadd other a; zadd sorted 1 a; hset hash a 1; set text 1; rpush list a;
        watch set sorted hash text list missing";
    let cluster = Cluster::start(3);
    let redis = Redis::start();
    let mut ours = cluster.connect(STRONG_DATABASE, Protocol::Resp3);
    let mut theirs = redis.connect(Protocol::Resp3);
    for command in commands.split(';') {
        let pipeline: Vec<_> = setup.split(';').chain([command, "multi", "ping", "exec"]).map(|line| words(line.trim())).collect();
        assert_same(command, &pipeline, ours.pipeline(&pipeline), &theirs.pipeline(&pipeline));
    }
}

#[test]
fn a_watch_on_a_missing_key_fails_if_the_key_has_existed_since() {
    // Each line has the connection and the command. The key is new in the first transaction, and deleted in the others.
    let script = "
        0 watch job; 1 set job 1; 0 get job; 1 del job; 0 multi; 0 incr done; 0 exec;
        0 watch job; 0 get job; 0 multi; 0 incr done; 0 exec;
        0 watch job; 1 mset job 1 done 7; 1 del job done; 0 multi; 0 set job 2; 0 exec;
        0 watch job; 1 mget job done; 0 multi; 0 set job 3; 0 exec;
        0 del job; 0 watch job; 1 multi; 1 incr job; 1 del job; 1 exec; 0 multi; 0 incr done; 0 exec;
        0 watch job; 1 del job; 1 del job; 0 multi; 0 incr done; 0 exec";
    let cluster = Cluster::start(3);
    for database in DATABASES {
        let redis = Redis::start();
        let mut clients = [(); 2].map(|()| (cluster.connect(database, Protocol::Resp3), redis.connect(Protocol::Resp3)));
        for (step, line) in script.split(';').enumerate() {
            let (client, command) = line.trim().split_once(' ').expect("a connection and a command");
            let (ours, theirs) = &mut clients[client.parse::<usize>().expect("a number")];
            let pipeline = [words(command)];
            assert_same(&format!("database {database}, step {step}:"), &pipeline, ours.pipeline(&pipeline), &theirs.pipeline(&pipeline));
        }
    }
}

#[test]
fn subscribers_get_the_same_replies_and_messages() {
    // Each line has the connection, the number of frames that the subscriber then receives, and the command.
    let script = "
        sub 1 unsubscribe; sub 2 subscribe a b; sub 1 subscribe a; sub 1 psubscribe [ab]*; pub 2 publish a one; pub 1 publish bb two;
        pub 0 publish c three; pub 0 pubsub numsub a c; pub 0 pubsub numpat; pub 0 pubsub channels a*; sub 1 ping; sub 1 ping x; sub 1 get a;
        pub 2 eval return(redis.call('publish','b','four')) 0; sub 2 unsubscribe a c; sub 1 unsubscribe; sub 1 punsubscribe; sub 1 get a;
        sub 1 subscribe a; sub 1 reset; pub 0 publish a five; sub 1 hello 4; sub 1 select x; sub 1 wait x 0; sub 1 auth x; sub 1 quit";
    let cluster = Cluster::start(3);
    for protocol in PROTOCOLS {
        let transcript = |[mut subscriber, mut publisher]: [Connection; 2]| {
            let step = |line: &str| {
                let parts = words(line.trim());
                let (count, is_subscriber) = (usize::from(parts[1][0] - b'0'), parts[0] == b"sub");
                let reply = if is_subscriber { &mut subscriber } else { &mut publisher }.call(&parts[2..].to_vec());
                let rest: Vec<_> = (usize::from(is_subscriber)..count).map(|_| subscriber.receive()).collect();
                format!("{line}: {reply:?} {rest:?}")
            };
            script.split(';').map(step).collect::<Vec<_>>()
        };
        let redis = Redis::start();
        let (ours, expected) =
            (transcript([0, 0].map(|_| cluster.connect(0, protocol))), transcript([0, 0].map(|_| redis.connect(protocol))));
        ours.iter().zip(&expected).for_each(|(ours, expected)| assert_eq!(ours, expected));
    }
}
