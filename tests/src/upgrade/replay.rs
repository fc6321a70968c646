//! Says to today's daemon, over QUIC, what node 2 of a release said to the founder.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::Path;

use isochrone_pins::{RecordedStream, StreamKind};
use quinn::Connection;

use super::relay::{NodeKeys, QuicResult, read_frame, write_frame};
use super::{fleet, record};
use crate::process::{Authority, SOON, binary, until};

/// Starts today's daemon on a release's directory, and has the recorded node greet it and join. Then replays streams of each of these
/// kinds until one is served, and gives the kinds of which none was.
///
/// # Errors
/// The greeting or the join has failed.
pub fn unserved(folder: &Path, kinds: &[StreamKind]) -> QuicResult<BTreeSet<StreamKind>> {
    let (runtime, authority) = (tokio::runtime::Runtime::new()?, Authority::new());
    let (keys, mut daemon) = (NodeKeys::new(&authority)?, record::unpack(&authority, folder));
    keys.install(1, &daemon)?;
    let mut streams = RecordedStream::all_of(folder);
    streams.retain(|stream| (stream.from, stream.to) == (2, 1) && stream.kind != StreamKind::Datagram);
    let own = UdpSocket::bind("127.0.0.1:0")?;
    readdress(&mut streams, &own.local_addr()?.to_string());
    fleet::run(&mut daemon, &binary());
    let connection = runtime.block_on(keys.dial(2, daemon.peer))?;
    let replay = |stream| runtime.block_on(async { tokio::time::timeout(SOON, say(&connection, stream)).await? });
    let [greeting, join, rest @ ..] = &streams[..] else { return Err("no join is recorded".into()) };
    replay(greeting)?;
    until("the recorded node is a member", || replay(join).is_ok() && daemon.members() == 2);
    let is_served = |kind: &StreamKind| rest.iter().any(|stream| stream.kind == *kind && replay(stream).is_ok());
    Ok(kinds.iter().copied().filter(|kind| !is_served(kind)).collect())
}

/// The daemon dials the address that a peer advertises, and the recorded port may be somebody else's by now.
fn readdress(streams: &mut [RecordedStream], address: &str) {
    for frame in streams.iter_mut().flat_map(|stream| &mut stream.sent) {
        // A short text has its length in the byte before it.
        if let Some(at) = frame.windows(10).position(|text| text == b"127.0.0.1:") {
            frame.splice(at - 1..at + usize::from(frame[at - 1]), [address.len() as u8].into_iter().chain(address.bytes()));
        }
    }
}

/// Succeeds when the service answers; a refusal is a header alone.
async fn say(connection: &Connection, stream: &RecordedStream) -> QuicResult<()> {
    let (mut send, mut receive) = connection.open_bi().await?;
    for frame in &stream.sent {
        write_frame(&mut send, frame).await?;
    }
    // A recording has only the frames. Every release ends the stream after its greeting.
    if stream.kind == StreamKind::Greeting {
        send.finish()?;
    }
    read_frame(&mut receive).await?;
    if stream.kind != StreamKind::Greeting {
        read_frame(&mut receive).await?;
    }
    Ok(())
}
