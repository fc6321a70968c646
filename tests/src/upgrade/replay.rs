//! Replays to the current build, over QUIC, what node 2 of a release sent to the bootstrap node.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::Path;
use std::time::Instant;

use isochrone_pins::{RecordedStream, StreamKind};
use quinn::Connection;

use super::relay::{NodeKeys, QuicResult, read_frame, write_frame};
use super::{fleet, record};
use crate::process::{Authority, SOON, binary, until};

/// Starts the current build on a release's data directory and replays the recorded node's handshake and join. Then replays streams of each
/// of `kinds` until one is served. Returns the kinds of which none was.
///
/// # Errors
/// The handshake or the join failed.
pub fn unserved(folder: &Path, kinds: &[StreamKind]) -> QuicResult<BTreeSet<StreamKind>> {
    let (runtime, authority) = (tokio::runtime::Runtime::new()?, Authority::new());
    let (keys, mut daemon) = (NodeKeys::new(&authority)?, record::unpack(&authority, folder));
    keys.install(1, &daemon)?;
    let mut streams = RecordedStream::all_of(folder);
    streams.retain(|stream| (stream.from, stream.to) == (2, 1) && stream.kind != StreamKind::Datagram);
    // Everything is replayed on one connection, which has one handshake.
    let mut has_greeting = false;
    streams.retain(|stream| stream.kind != StreamKind::Greeting || !std::mem::replace(&mut has_greeting, true));
    let own = UdpSocket::bind("127.0.0.1:0")?;
    readdress(&mut streams, &own.local_addr()?.to_string());
    fleet::run(&mut daemon, &binary());
    let connection = runtime.block_on(keys.dial(2, daemon.peer))?;
    let replay = |stream| runtime.block_on(async { tokio::time::timeout(SOON, replay_stream(&connection, stream)).await? });
    let [greeting, join, rest @ ..] = &streams[..] else { return Err("no join is recorded".into()) };
    replay(greeting)?;
    until("the recorded node is a member", || replay(join).is_ok() && daemon.members() == 2);
    rest.iter().take_while(|stream| stream.kind == join.kind).try_for_each(replay)?;
    // Slots can be fetched only once the daemon has begun to move them.
    let (mut unserved, deadline) = (BTreeSet::from_iter(kinds.iter().copied()), Instant::now() + SOON);
    while !unserved.is_empty() && Instant::now() < deadline {
        unserved.retain(|kind| !rest.iter().any(|stream| stream.kind == *kind && replay(stream).is_ok()));
    }
    Ok(unserved)
}

/// Replaces the recorded node's advertised address. The daemon dials it, and the recorded port may belong to another process.
fn readdress(streams: &mut [RecordedStream], address: &str) {
    for frame in streams.iter_mut().flat_map(|stream| &mut stream.sent) {
        // Postcard prefixes a short string with a one-byte length.
        if let Some(at) = frame.windows(10).position(|text| text == b"127.0.0.1:") {
            frame.splice(at - 1..at + usize::from(frame[at - 1]), [address.len() as u8].into_iter().chain(address.bytes()));
        }
    }
}

/// Replays one stream, and succeeds if the service responds. A rejection consists of only a header.
async fn replay_stream(connection: &Connection, stream: &RecordedStream) -> QuicResult<()> {
    let (mut send, mut receive) = connection.open_bi().await?;
    for frame in &stream.sent {
        write_frame(&mut send, frame).await?;
    }
    // A recording does not include the end of a stream. Every release finishes the stream after its handshake.
    if stream.kind == StreamKind::Greeting {
        send.finish()?;
    }
    read_frame(&mut receive).await?;
    if stream.kind != StreamKind::Greeting {
        read_frame(&mut receive).await?;
    }
    Ok(())
}
