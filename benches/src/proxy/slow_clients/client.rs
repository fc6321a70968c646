//! A client that reads a response only when asked to, over HTTP/1.1, HTTP/2 or HTTP/3.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::Failure;

/// The name in the daemon's certificate.
pub(super) const HOST: &str = "localhost";
/// The TCP receive buffer and the flow-control window. Larger ones would let the client buffer much of the response.
const WINDOW_BYTES: u32 = 64 << 10;
const HEADER_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Protocol {
    Http1,
    Http2,
    Http3,
}

impl Protocol {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Http1 => "HTTP/1.1",
            Self::Http2 => "HTTP/2",
            Self::Http3 => "HTTP/3",
        }
    }
}

/// Opens a new connection for each request.
pub(super) enum Client {
    Http1(TlsConnector),
    Http2(TlsConnector),
    Http3(quinn::Endpoint),
}

/// A response body that has yet to be read.
pub(super) enum Download {
    Http1(Box<BufReader<TlsStream<TcpStream>>>),
    Http2(h2::RecvStream),
    Http3 {
        stream: Box<h3::client::RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>>,
        /// h3 closes the connection when this is dropped.
        _sender: h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>,
    },
}

impl Client {
    /// A client that trusts only `certificate`.
    pub(super) fn new(protocol: Protocol, certificate: CertificateDer<'static>) -> Result<Self, Failure> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate)?;
        let builder = rustls::ClientConfig::builder_with_provider(isochrone_crypto::provider());
        let mut tls = builder.with_protocol_versions(&[&rustls::version::TLS13])?.with_root_certificates(roots).with_no_client_auth();
        let with_alpn = |name: &[u8]| {
            tls.alpn_protocols = vec![name.to_vec()];
            Arc::new(tls)
        };
        Ok(match protocol {
            Protocol::Http1 => Self::Http1(with_alpn(b"http/1.1").into()),
            Protocol::Http2 => Self::Http2(with_alpn(b"h2").into()),
            Protocol::Http3 => {
                let mut transport = quinn::TransportConfig::default();
                transport.stream_receive_window(WINDOW_BYTES.into());
                let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(with_alpn(b"h3"))?));
                config.transport_config(Arc::new(transport));
                let mut endpoint = quinn::Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0)))?;
                endpoint.set_default_client_config(config);
                Self::Http3(endpoint)
            }
        })
    }

    /// Sends a GET, and checks that the response is a 200 of `length` bytes.
    pub(super) async fn get(&self, address: SocketAddr, path: &str, length: u64) -> Result<Download, Failure> {
        let request = http::Request::get(format!("https://{HOST}{path}")).body(())?;
        let (response, download) = match self {
            Self::Http1(tls) => get_http1(connect(tls, address).await?, path).await?,
            Self::Http2(tls) => {
                let stream = connect(tls, address).await?;
                let (mut sender, connection) =
                    h2::client::Builder::new().initial_window_size(WINDOW_BYTES).handshake::<_, Bytes>(stream).await?;
                tokio::spawn(connection);
                let (parts, body) = sender.send_request(request, true)?.0.await?.into_parts();
                (http::Response::from_parts(parts, ()), Download::Http2(body))
            }
            Self::Http3(endpoint) => Box::pin(get_http3(endpoint.connect(address, HOST)?.await?, request)).await?,
        };
        let announced = response.headers().get(http::header::CONTENT_LENGTH);
        if response.status() != 200 || announced != Some(&length.into()) {
            return Err(format!("{path} got status {} and Content-Length {announced:?}", response.status()).into());
        }
        Ok(download)
    }
}

async fn connect(tls: &TlsConnector, address: SocketAddr) -> Result<TlsStream<TcpStream>, Failure> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(WINDOW_BYTES)?;
    Ok(tls.connect(HOST.try_into()?, socket.connect(address).await?).await?)
}

async fn get_http1(mut stream: TlsStream<TcpStream>, path: &str) -> Result<(http::Response<()>, Download), Failure> {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut reader = Box::new(BufReader::new(stream));
    let mut lines = (&mut reader).take(HEADER_BYTES_MAX).lines();
    let status_line = lines.next_line().await?.unwrap_or_default();
    let mut response = http::Response::builder().status(status_line.split(' ').nth(1).unwrap_or_default());
    while let Some((name, value)) = lines.next_line().await?.unwrap_or_default().split_once(':') {
        response = response.header(name, value.trim());
    }
    Ok((response.body(())?, Download::Http1(reader)))
}

async fn get_http3(connection: quinn::Connection, request: http::Request<()>) -> Result<(http::Response<()>, Download), Failure> {
    let (mut driver, mut sender) = h3::client::new(h3_quinn::Connection::new(connection)).await?;
    tokio::spawn(async move { driver.wait_idle().await });
    let mut stream = Box::new(sender.send_request(request).await?);
    stream.finish().await?;
    Ok((stream.recv_response().await?, Download::Http3 { stream, _sender: sender }))
}

impl Download {
    /// Reads and discards the next bytes, and returns their number. The end of the body is an error.
    pub(super) async fn read(&mut self) -> Result<usize, Failure> {
        let count = match self {
            Self::Http1(reader) => {
                let count = reader.fill_buf().await?.len();
                reader.consume(count);
                (count > 0).then_some(count)
            }
            Self::Http2(body) => {
                let count = body.data().await.transpose()?.map(|data| data.len());
                body.flow_control().release_capacity(count.unwrap_or(0))?;
                count
            }
            Self::Http3 { stream, .. } => stream.recv_data().await?.map(|data| data.remaining()),
        };
        Ok(count.ok_or("the response ended")?)
    }
}
