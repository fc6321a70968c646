//! The RESP parser, and the Redis commands behind it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_redis::{
    Batch, Entry, Interpreter, Keyspace, Limits, NotLoaded, Protocol, ProtocolError, RequestParser, ScanPage, ScriptCache,
};

type Arguments = Vec<Vec<u8>>;

/// Requests are the same whether they arrive at once or byte by byte. Running them does not panic, and dropping a batch undoes it.
pub fn redis_request(input: &[u8]) -> Option<()> {
    let mut limits = Limits::default();
    (limits.request_bytes, limits.value_bytes, limits.members, limits.batch_bytes) = (1000, 2000, 300, 100_000);
    (limits.script_instructions, limits.script_memory_bytes) = (20_000, 1 << 20);
    let (requests, error) = parse(input, input.len(), &limits);
    assert_eq!(parse(input, 1, &limits), (requests.clone(), error));
    let (keys, length) = isochrone_redis::peek_keys(input, 4);
    if let (peeked, None) = parse(&input[..length], length, &limits) {
        assert!(keys.into_iter().eq(peeked.iter().filter_map(|request| request.get(1))));
    }

    let interpreter = Interpreter::new(Arc::new(ScriptCache::new(10_000)), || Duration::ZERO).expect("an interpreter");
    let mut memory = Memory::default();
    for (now_ms, request) in (1_000_000..).zip(&requests) {
        let arguments: Vec<_> = request.iter().map(Vec::as_slice).collect();
        let before = memory.entries();
        _ = Batch::new(&mut memory, &interpreter, &limits, now_ms, 0).run(&arguments);
        assert_eq!(memory.entries(), before);
        let mut batch = Batch::new(&mut memory, &interpreter, &limits, now_ms, 0);
        if let Ok(reply) = batch.run(&arguments) {
            reply.encode(Protocol::Resp3, &mut Vec::new());
            batch.commit();
        }
    }
    (error.is_none() && !requests.is_empty()).then_some(())
}

/// Passes `input` to the parser `size` bytes at a time.
fn parse(input: &[u8], size: usize, limits: &Limits) -> (Vec<Arguments>, Option<ProtocolError>) {
    let (mut parser, mut requests, mut start, mut end) = (RequestParser::default(), Vec::new(), 0, 0);
    loop {
        match parser.parse(&input[start..end], limits) {
            Ok(Some(request)) => {
                requests.push(request.arguments.iter().map(|argument| argument.to_vec()).collect());
                start += request.length;
            }
            Ok(None) if end < input.len() => end = input.len().min(end + size),
            other => return (requests, other.err()),
        }
    }
}

/// Has every key loaded, and no listing.
#[derive(Default)]
struct Memory(BTreeMap<Vec<u8>, Option<Entry>>);

impl Memory {
    fn entries(&self) -> Vec<(Vec<u8>, Entry)> {
        self.0.iter().filter_map(|(key, entry)| Some((key.clone(), entry.clone()?))).collect()
    }
}

impl Keyspace for Memory {
    fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        Ok(self.0.entry(key.to_vec()).or_default())
    }

    fn scan(&mut self, _: &[u8], _: u64, _: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        Err(NotLoaded)
    }

    fn key_count(&mut self, _: i64) -> Result<u64, NotLoaded> {
        Err(NotLoaded)
    }

    fn random_key(&mut self, _: u64, _: i64) -> Result<Option<Bytes>, NotLoaded> {
        Err(NotLoaded)
    }

    fn subscriber_count(&self, _: &[u8]) -> usize {
        0
    }
}
