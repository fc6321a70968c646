//! A TCP proxy that delays both directions, to put the distance between regions between servers that cannot emulate it themselves.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 64 << 10;
/// The most reads that one direction holds back. Beyond that, the sender waits.
const CHUNKS_MAX: usize = 1024;

/// Chooses a connection's one-way delay from the first bytes that its client sends.
pub type ChooseDelay = Arc<dyn Fn(&[u8]) -> Duration + Send + Sync>;

/// A bound port that does not forward yet.
#[derive(Debug)]
pub struct DelayProxy {
    listener: TcpListener,
    /// The address for clients.
    pub address: SocketAddr,
}

impl DelayProxy {
    /// Binds a free local port.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn bind() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        Ok(Self { address: listener.local_addr()?, listener })
    }

    /// Forwards connections to `server` until the process ends.
    pub fn forward(self, server: SocketAddr, delay: ChooseDelay) {
        thread::spawn(move || {
            for client in self.listener.incoming().flatten() {
                let delay = Arc::clone(&delay);
                thread::spawn(move || connect(&client, server, &*delay));
            }
        });
    }
}

fn connect(client: &TcpStream, server: SocketAddr, delay: &dyn Fn(&[u8]) -> Duration) -> io::Result<()> {
    let mut first = vec![0; CHUNK_BYTES];
    let length = client.peek(&mut first)?;
    let (delay, server) = (delay(&first[..length]), TcpStream::connect(server)?);
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| copy_delayed(client, &server, delay));
        copy_delayed(&server, client, delay);
    });
    Ok(())
}

fn copy_delayed(mut from: &TcpStream, mut to: &TcpStream, delay: Duration) {
    let (sender, chunks) = sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                    return;
                }
            }
        });
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        // The other end may be gone already.
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_get_the_delay_that_the_first_bytes_choose() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let proxy = DelayProxy::bind().expect("a port");
        let mut client = TcpStream::connect(proxy.address).expect("connects");
        proxy.forward(server.local_addr().expect("bound"), Arc::new(|first| Duration::from_millis(first[0].into())));
        let (started, mut byte) = (Instant::now(), [0]);
        client.write_all(&[40]).expect("writes");
        let (mut accepted, _) = server.accept().expect("accepts");
        accepted.read_exact(&mut byte).and_then(|()| accepted.write_all(&[byte[0] + 1])).expect("echoes");
        client.read_exact(&mut byte).expect("reads");
        assert!(byte == [41] && started.elapsed() >= Duration::from_millis(80));
    }
}
