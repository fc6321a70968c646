//! Tests of the listener, with real client connections and a stub in place of the proxy.

mod http1;
mod http2;
mod restart;
mod stub;
mod tls;
