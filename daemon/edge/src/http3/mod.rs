//! HTTP/3 for clients and visitors: the API, or the caching proxy, over the QUIC of quinn.
//!
//! ```text
//!   client ──UDP──> listener ──handshake──> connection ──a task a request──> request ──> Http3Answerer
//!                   (who is let in)         (h3; how it ends)                (body in, answer out)
//!                                              │
//!                                           transport ── frames (what h3 is shown)
//! ```
//!
//! A request takes the same way through [`crate::Api`] as one of HTTP/1.1 and HTTP/2, with the same checks and bounds. What the edge's own
//! listener bounds is bounded here: connections, handshakes, requests at a time, headers, silence in either direction.
//!
//! - A client that gives a request up has its future dropped, as where a connection of HTTP/1.1 breaks.
//! - The answers of HTTP/1.1 and HTTP/2 over TLS name this listener in `Alt-Svc` while it is up.
//! - There is no early data (0-RTT), which could be replayed.
//! - At the end no accepted request is lost: see `connection`.

mod answerer;
mod connection;
mod first_frame;
mod frames;
#[doc(hidden)]
pub mod fuzz;
mod listener;
mod request;
mod transport;

pub use answerer::{AnswerBody, AnswerError, Http3Answerer, InterimAnswers, Peer, TlsInForce};
pub use listener::{Http3Listener, Http3Options};
pub use request::{Broken, Upload};
