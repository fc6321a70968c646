//! A fake admin API of a two-member cluster. It accepts every request, over plain HTTP or TLS.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use isochrone_gossip::certs::CertificatePem;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

const MEMBERS: &str =
    r#"{"members": [{"node": "abcd1000000000000000000000000000"}, {"node": "abcd2000000000000000000000000000", "region": "eu-west"}]}"#;

/// Runs until the test's process exits.
pub(crate) struct FakeDaemon {
    pub(crate) url: String,
    received: Arc<Mutex<String>>,
}

impl FakeDaemon {
    pub(crate) fn plain() -> Self {
        Self::start("http", |stream, respond| respond(stream))
    }

    pub(crate) fn over_tls(own: &CertificatePem) -> Self {
        let chain = isochrone_pem::certificates(own.certificate.as_bytes()).expect("reads");
        let key = isochrone_pem::private_key(own.key.as_bytes()).expect("reads");
        let builder = ServerConfig::builder_with_provider(isochrone_crypto::provider());
        let builder = builder.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
        let config = Arc::new(builder.with_single_cert(chain, key).expect("they belong together"));
        Self::start("https", move |stream, respond| {
            let session = ServerConnection::new(Arc::clone(&config)).expect("a session");
            respond(&mut StreamOwned::new(session, stream));
        })
    }

    fn start(scheme: &str, serve_stream: impl Fn(&mut TcpStream, &dyn Fn(&mut dyn Stream)) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("{scheme}://{}", listener.local_addr().expect("an address"));
        let received = Arc::new(Mutex::new(String::new()));
        let request_log = Arc::clone(&received);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                serve_stream(&mut stream, &|stream| respond(stream, &request_log));
            }
        });
        Self { url, received }
    }

    /// The request lines and headers of all requests, in lower case.
    pub(crate) fn received(&self) -> String {
        self.received.lock().expect("no panic").clone()
    }
}

pub(crate) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// Responds to one request, if it can be parsed.
fn respond(stream: &mut dyn Stream, request_log: &Mutex<String>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        // Like a real plain HTTP listener, respond to a TLS handshake with 400.
        match stream.read(&mut byte) {
            Ok(1) if head.is_empty() && !byte[0].is_ascii_alphabetic() => {
                let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                return;
            }
            Ok(1) => head.push(byte[0]),
            _ => return,
        }
    }
    request_log.lock().expect("no panic").push_str(&String::from_utf8_lossy(&head).to_ascii_lowercase());
    let head =
        format!("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", MEMBERS.len());
    let _ = stream.write_all(format!("{head}{MEMBERS}").as_bytes()).and_then(|()| stream.flush());
}
