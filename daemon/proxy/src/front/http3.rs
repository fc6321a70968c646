//! Connects the edge crate's HTTP/3 listener to the [`Gate`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use isochrone_http::http3::{Http3Body, Http3BodyError, Http3Handler, InterimSender, Peer, TlsProvider, Upload};
use rustls::ServerConfig;

use super::upload::UPLOAD_WINDOW_BYTES;
use super::{Certificates, Gate, RequestHandler};
use crate::{ClientInfo, Interim};

impl Interim for InterimSender {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        InterimSender::send(self, status, headers)
    }
}

impl<A: RequestHandler> Http3Handler for Gate<A> {
    fn answer(&self, request: Request<Upload>, peer: Peer) -> BoxFuture<'_, Response<Http3Body>> {
        let Peer { address, server_name, interim } = peer;
        let (client, interim) = (address.ip(), Arc::new(interim));
        let client_info = ClientInfo { peer: address, client, is_tls: true, server_name, version: Version::HTTP_3, interim };
        Box::pin(
            async move { Gate::handle(self, request, client_info).await.map(|body| body.map_err(Http3BodyError::from).boxed_unsync()) },
        )
    }

    fn upload_window_bytes(&self) -> Option<u32> {
        Some(UPLOAD_WINDOW_BYTES)
    }
}

impl TlsProvider for Certificates {
    fn in_force(&self) -> Arc<ServerConfig> {
        self.config()
    }
}
