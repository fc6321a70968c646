//! Passes a routed request to its home daemon, which does not route it again. The client and the rule are determined only once.

use http::Request;
use http::header::ACCEPT_ENCODING;
use http::request::Parts;

use super::{CacheKey, ClientHeaders, Policy, RoutedRequest, Table, Upgrade};
use crate::cluster::wire::{WireHeaders, WireKey, WireRequest};

impl CacheKey {
    pub(crate) fn to_wire(&self) -> WireKey {
        [self.host.clone(), self.path.clone(), self.rest.clone()]
    }

    pub(crate) fn from_wire([host, path, rest]: WireKey) -> Self {
        Self::of_parts(host, path, rest)
    }
}

impl RoutedRequest {
    /// The wire form of this request, with `head` as the upstream GET.
    pub(crate) fn to_wire(&self, head: &Parts) -> WireRequest {
        WireRequest {
            settings: self.origin.settings,
            rule: self.rule,
            key: self.key.to_wire(),
            target: self.target.to_string(),
            origin_target: head.uri.to_string(),
            headers: WireHeaders::of(&head.headers),
            client: self.client,
            port: self.port,
        }
    }
}

impl Table {
    /// Rebuilds a request routed by another daemon, which compresses the response itself. `None` if the origin's settings differ here.
    pub(crate) fn take_over(&self, request: WireRequest) -> Option<RoutedRequest> {
        let key = CacheKey::from_wire(request.key);
        let origin = self.origin_of(&key.host).filter(|origin| origin.settings == request.settings)?;
        let route = request.rule.map_or(Some(&origin.rules.base), |index| origin.rules.rules.get(index).map(|rule| &rule.route))?;
        let (mut head, ()) = Request::get(request.origin_target).body(()).ok()?.into_parts();
        head.headers = request.headers.read()?;
        Some(RoutedRequest {
            origin: origin.clone(),
            rule: request.rule,
            policy: Policy { is_compressed: false, ..Policy::clone(&route.policy) }.into(),
            uses_cache: true,
            key,
            target: request.target.parse().ok()?,
            client: request.client,
            upgrade: Upgrade::None,
            is_by_target: false,
            accept_encoding: head.headers.get(ACCEPT_ENCODING).cloned(),
            head,
            client_etags: None,
            client_headers: ClientHeaders::default(),
            client_cookies: Vec::new(),
            settings: route.clone(),
            port: request.port,
            mark: self.own_mark.clone(),
        })
    }
}
