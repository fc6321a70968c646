//! The PROXY protocol header, in which a load balancer reports the client's address.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ppp::{HeaderResult, v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The signature of version 2.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The fixed part of version 2: signature, command, address family and length.
const FIXED_BYTES: usize = 16;
/// The longest line of version 1, including CRLF.
const LINE_BYTES_MAX: usize = 107;
/// The longest variable part of version 2 that is accepted: addresses and extensions.
const REST_BYTES_MAX: usize = 4096;

/// Reads the header and no byte more. Returns `None` if it names no client, as in a load balancer's health check.
///
/// # Errors
/// The connection's, or [`io::ErrorKind::InvalidData`] if the connection starts with something else.
pub(super) async fn read<T: AsyncRead + Unpin>(io: &mut T) -> io::Result<Option<SocketAddr>> {
    let mut header = Vec::with_capacity(FIXED_BYTES);
    fill(io, &mut header, SIGNATURE.len()).await?;
    if header == SIGNATURE {
        fill(io, &mut header, FIXED_BYTES).await?;
        let rest = usize::from(u16::from_be_bytes([header[FIXED_BYTES - 2], header[FIXED_BYTES - 1]]));
        if rest > REST_BYTES_MAX {
            return Err(invalid("it is too long"));
        }
        fill(io, &mut header, FIXED_BYTES + rest).await?;
    } else {
        // The line has no length field, and nothing behind it may be consumed.
        while !header.ends_with(b"\r\n") {
            if header.len() == LINE_BYTES_MAX || !header.starts_with(b"PROXY ") {
                return Err(invalid("the connection does not start with one"));
            }
            let next = header.len() + 1;
            fill(io, &mut header, next).await?;
        }
    }
    source(&header)
}

async fn fill<T: AsyncRead + Unpin>(io: &mut T, header: &mut Vec<u8>, bytes: usize) -> io::Result<()> {
    let begun = header.len();
    header.resize(bytes, 0);
    io.read_exact(&mut header[begun..]).await.map(drop)
}

fn source(header: &[u8]) -> io::Result<Option<SocketAddr>> {
    let address = |ip: IpAddr, port| Some(SocketAddr::new(ip, port));
    match HeaderResult::parse(header) {
        HeaderResult::V1(Ok(line)) if line.header.len() != header.len() => Err(invalid("its line contains a bare CR")),
        HeaderResult::V1(Ok(header)) => Ok(match header.addresses {
            v1::Addresses::Tcp4(ip) => address(ip.source_address.into(), ip.source_port),
            v1::Addresses::Tcp6(ip) => address(ip.source_address.into(), ip.source_port),
            v1::Addresses::Unknown => None,
        }),
        HeaderResult::V2(Ok(header)) if header.command == v2::Command::Local => Ok(None),
        HeaderResult::V2(Ok(header)) => Ok(match header.addresses {
            v2::Addresses::IPv4(ip) => address(ip.source_address.into(), ip.source_port),
            v2::Addresses::IPv6(ip) => address(ip.source_address.into(), ip.source_port),
            v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
        }),
        HeaderResult::V1(Err(error)) => Err(invalid(error)),
        HeaderResult::V2(Err(error)) => Err(invalid(error)),
    }
}

fn invalid(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid PROXY protocol header: {reason}"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use ppp::v2::{Builder, Command, Protocol, Version};
    use proptest::prelude::*;

    use super::*;

    /// The parsed header and the bytes that follow it.
    async fn read_from(bytes: &[u8]) -> (Result<Option<SocketAddr>, io::ErrorKind>, Vec<u8>) {
        let mut rest = bytes;
        let read = read(&mut rest).await.map_err(|error| error.kind());
        (read, rest.to_vec())
    }

    fn version2(command: Command) -> Vec<u8> {
        let addresses: (SocketAddr, SocketAddr) = ("[2001:db8::7]:4000".parse().expect("one"), "[::1]:443".parse().expect("one"));
        let builder = Builder::with_addresses(Version::Two | command, Protocol::Stream, addresses);
        builder.write_tlv(v2::Type::Authority, b"a.example").and_then(Builder::build).expect("a header")
    }

    #[tokio::test]
    async fn exactly_the_header_is_read() {
        let client = |text: &str| Ok(Some(text.parse().expect("an address")));
        for (header, expected) in [
            (b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 443\r\n".to_vec(), client("192.0.2.7:4000")),
            (b"PROXY TCP6 2001:db8::7 ::1 4000 443\r\n".to_vec(), client("[2001:db8::7]:4000")),
            (b"PROXY UNKNOWN\r\n".to_vec(), Ok(None)),
            (version2(Command::Proxy), client("[2001:db8::7]:4000")),
            (version2(Command::Local), Ok(None)),
        ] {
            let whole = [&header[..], b"GET / HTTP/1.1\r\n\r\n"].concat();
            assert_eq!(read_from(&whole).await, (expected, b"GET / HTTP/1.1\r\n\r\n".to_vec()), "{header:?}");
        }
    }

    #[tokio::test]
    async fn a_connection_without_a_valid_header_is_refused() {
        let long = [b"PROXY TCP4 ".to_vec(), vec![b'1'; 200]].concat();
        let mut endless = version2(Command::Proxy);
        endless[14..16].copy_from_slice(&u16::MAX.to_be_bytes());
        for bytes in [b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(), b"PROXY TCP4 1.2.3.4 x 1 2\r\n".to_vec(), long, endless] {
            assert_eq!(read_from(&bytes).await.0, Err(io::ErrorKind::InvalidData), "{bytes:?}");
        }
        assert_eq!(read_from(b"PROXY TCP4 1.2.").await.0, Err(io::ErrorKind::UnexpectedEof));
    }

    proptest! {
        #[test]
        fn a_damaged_header_is_refused_or_read_to_its_own_end(at: prop::sample::Index, byte: u8, is_line: bool, bytes: Vec<u8>) {
            let mut header = if is_line { b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 443\r\n".to_vec() } else { version2(Command::Proxy) };
            let at = at.index(header.len());
            header[at] = byte;
            let whole = [&header[..], b"GET / HTTP/1.1\r\n\r\n"].concat();
            let (read, rest) = read_from(&whole).now_or_never().expect("it is all here");
            prop_assert!(read.is_err() || whole.ends_with(&rest) && rest.len() < whole.len());
            prop_assert!(read_from(&bytes).now_or_never().is_some());
        }
    }
}
