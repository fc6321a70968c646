//! The proxy's two test rigs: [`memory`] in virtual time, and [`sockets`] on loopback.
//!
//! Both have the origin of `isochrone_test_origin`, send requests through [`Client`], and return a [`ClientResponse`].
//!
//! The unit tests, the integration tests and the `simulate` example include this module by path. A separate crate would link a second copy
//! of the proxy, whose private items the unit tests could not reach.

#![allow(dead_code, unused_imports, reason = "each of the three targets uses a part")]

mod client;
pub(crate) mod memory;
mod origin;
mod response;
pub(crate) mod sockets;

use std::sync::Arc;

use isochrone_config::{OriginSpec, UpstreamSpec};
use isochrone_ident::WallClock;
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::Net;
use isochrone_proxy::{NoObserver, ProxyParts};
use tokio::runtime::Handle;

pub(crate) use client::{Client, HOST, request, request_to};
pub(crate) use origin::{MemoryOrigin, head, respond};
pub(crate) use response::{ClientResponse, End, read, read_paced};

/// A site with one upstream and default settings.
pub(crate) fn site_spec(hosts: &[&str], url: &str) -> OriginSpec {
    OriginSpec {
        name: "site".to_owned(),
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        upstreams: vec![UpstreamSpec { url: url.to_owned(), weight: 1, backup: false }],
        ..OriginSpec::default()
    }
}

fn default_parts(wall: WallClock, net: Arc<dyn Net>) -> ProxyParts {
    ProxyParts {
        wall,
        net,
        seed: 1,
        background: Handle::current(),
        cache: CacheOptions::default(),
        table: TableSettings::default(),
        observer: Arc::new(NoObserver),
    }
}
