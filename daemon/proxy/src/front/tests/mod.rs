//! Tests of the listener, with real client connections and a test site.

mod http1;
mod http2;
mod restart;
mod site;
mod tls;
