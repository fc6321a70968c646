//! HTTP/1.1, HTTP/2 and HTTP/3 clients over real sockets.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_proxy::upstream::Io;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpSocket;
use tokio::sync::Mutex;

use super::client::BodyStream;
use super::http1::{BodyReader, read_head, render_head};
use super::message::{Protocol, Request, ResponseHead, Upload};
use super::setup::HOST;

type Sent = Result<(ResponseHead, BodyStream), Box<dyn Error>>;
/// The local and the remote address of a connection.
type Route = (Ipv4Addr, SocketAddr);

/// Opens a connection for each HTTP/1.1 request. HTTP/2 and HTTP/3 requests from one address share a connection.
pub(super) struct Connector {
    host: &'static str,
    tls: rustls::ClientConfig,
    http2: Mutex<BTreeMap<Route, h2::client::SendRequest<Bytes>>>,
    http3: Mutex<BTreeMap<Route, h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>>>,
}

impl Connector {
    /// Trusts the CA with this PEM certificate.
    pub(super) fn new(ca: &str) -> Self {
        Self { host: HOST, tls: crate::tls_client::trusting(ca), http2: Mutex::default(), http3: Mutex::default() }
    }

    /// Sends another SNI name, and perhaps a client certificate.
    pub(super) fn with_host(mut self, host: &'static str, identity: Option<&(rcgen::Certificate, rcgen::KeyPair)>) -> Self {
        if let Some((certificate, key)) = identity {
            let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der()).into();
            let pair = CertifiedKey::from_der(vec![certificate.der().clone()], key, self.tls.crypto_provider()).expect("a pair");
            self.tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
        }
        Self { host, ..self }
    }

    /// Closes the shared connections.
    pub(super) async fn disconnect(&self) {
        self.http2.lock().await.clear();
        self.http3.lock().await.clear();
    }

    pub(super) async fn send(&self, to: SocketAddr, request: &Request) -> Result<(ResponseHead, BodyStream), String> {
        let sent = match request.protocol {
            Protocol::Http1 => Box::pin(self.send_http1(to, request)).await,
            Protocol::Http2 => Box::pin(self.send_http2(to, request)).await,
            Protocol::Http3 => Box::pin(self.send_http3(to, request)).await,
        };
        sent.map_err(|error| error.to_string())
    }

    fn tls_for(&self, protocol: &str) -> rustls::ClientConfig {
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.into()];
        tls
    }

    async fn connect(&self, to: SocketAddr, request: &Request, protocol: &str) -> Result<Box<dyn Io>, Box<dyn Error>> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((request.peer, 0).into())?;
        // The kernel would otherwise take most of a file for a client that has paused.
        socket.set_recv_buffer_size(256 << 10)?;
        let tcp = socket.connect(to).await?;
        tcp.set_nodelay(true)?;
        if !request.is_tls {
            return Ok(Box::new(tcp));
        }
        Ok(Box::new(tokio_rustls::TlsConnector::from(Arc::new(self.tls_for(protocol))).connect(self.host.try_into()?, tcp).await?))
    }

    async fn send_http1(&self, to: SocketAddr, request: &Request) -> Sent {
        let mut io = BufReader::with_capacity(64 << 10, self.connect(to, request, "http/1.1").await?);
        let head = render_head(&format!("{} {} HTTP/1.1", request.head.method, request.head.target), &request.head.headers);
        io.write_all(&[&head, request.upload.sent()].concat()).await?;
        if request.upload == Upload::Broken {
            io.shutdown().await?
        } else {
            io.flush().await?
        }
        let mut early_hints = 0;
        let head = loop {
            let ([_, status, reason], headers) = read_head(&mut io).await?;
            match status.parse()? {
                103 => early_hints += 1,
                status => break ResponseHead { status, reason: Some(reason), headers, early_hints: Some(early_hints) },
            }
        };
        let has_body = request.head.method != "HEAD" && !matches!(head.status, 204 | 304);
        let body = if has_body { BodyReader::of(&head.headers).unwrap_or(BodyReader::UntilClose) } else { BodyReader::Length(0) };
        let body =
            stream::try_unfold((body, io), async |(mut body, mut io)| body.next(&mut io).await.map(|bytes| Some((bytes?, (body, io)))));
        Ok((head, body.map_err(|error| error.to_string()).boxed_local()))
    }

    async fn send_http2(&self, to: SocketAddr, request: &Request) -> Sent {
        let mut connections = self.http2.lock().await;
        let sender = match connections.get(&(request.peer, to)) {
            Some(sender) => sender.clone(),
            None => {
                // Paused streams must not use up the client's own connection window.
                let mut builder = h2::client::Builder::new();
                builder.initial_window_size(512 << 10).initial_connection_window_size(64 << 20).max_frame_size(64 << 10);
                let (sender, connection) = builder.handshake(self.connect(to, request, "h2").await?).await?;
                tokio::spawn(connection);
                connections.entry((request.peer, to)).or_insert(sender).clone()
            }
        };
        drop(connections);
        let (response, mut upload) = sender.ready().await?.send_request(without_host(request), request.upload == Upload::None)?;
        if request.upload != Upload::None {
            // The response may have arrived already, and ended the stream.
            let _ = upload.send_data(Bytes::from_static(request.upload.sent()), true);
        }
        let response = response.await?;
        let head = ResponseHead::from_http(&response);
        let body = stream::unfold(response.into_body(), async |mut body| {
            let bytes = body.data().await?.inspect(|bytes| drop(body.flow_control().release_capacity(bytes.len())));
            Some((bytes.map_err(|error| error.to_string()), body))
        });
        Ok((head, body.boxed_local()))
    }

    async fn send_http3(&self, to: SocketAddr, request: &Request) -> Sent {
        let mut connections = self.http3.lock().await;
        let mut sender = match connections.get(&(request.peer, to)) {
            Some(sender) => sender.clone(),
            None => {
                let mut transport = quinn::TransportConfig::default();
                transport.keep_alive_interval(Some(std::time::Duration::from_secs(2)));
                let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(self.tls_for("h3"))?));
                config.transport_config(Arc::new(transport));
                let connection = quinn::Endpoint::client((request.peer, 0).into())?.connect_with(config, to, self.host)?.await?;
                let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(connection)).await?;
                tokio::spawn(async move { driver.wait_idle().await });
                connections.entry((request.peer, to)).or_insert(sender).clone()
            }
        };
        drop(connections);
        let mut stream = sender.send_request(without_host(request)).await?;
        // The response may have arrived already, and stopped the upload.
        if request.upload != Upload::None {
            let _ = stream.send_data(Bytes::from_static(request.upload.sent())).await;
        }
        let _ = stream.finish().await;
        let head = ResponseHead::from_http(&stream.recv_response().await?);
        let body = stream::unfold(stream, async |mut stream| {
            let bytes = stream.recv_data().await.transpose()?.map(|mut data| data.copy_to_bytes(data.remaining()));
            Some((bytes.map_err(|error| error.to_string()), stream))
        });
        Ok((head, body.boxed_local()))
    }
}

/// Browsers send `:authority` alone.
fn without_host(request: &Request) -> http::Request<()> {
    let mut request = request.to_http();
    request.headers_mut().remove(http::header::HOST);
    request
}
