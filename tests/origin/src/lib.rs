//! A scripted HTTP/1.1 origin for tests. It sends exactly what the test specifies, even if that is invalid.
//!
//! ```text
//!   loopback port, channel of connections, or one stream --> Origin --> OriginRequest --> the test's script --> Reply
//!                                                                            |                                    |
//!                                                                         recorded                  bytes, pauses, close or hang
//! ```
//!
//! Pauses use tokio's clock, so an origin on in-memory streams works with paused time.

mod issuer;
mod origin;
mod own_process;
mod polling;
mod ports;
mod reply;
mod request;

pub use issuer::TokenIssuer;
pub use origin::Origin;
pub use own_process::has_own_process;
pub use polling::{SOON, until, until_async, until_within};
pub use ports::free_address;
pub use reply::Reply;
pub use request::{OriginRequest, read_request};
