//! Connects the edge crate's HTTP/3 listener to the [`Gate`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use isochrone_edge::http3::{AnswerBody, AnswerError, Http3Answerer, InterimAnswers, Peer, TlsInForce, Upload};
use rustls::ServerConfig;

use super::upload::UPLOAD_WINDOW_BYTES;
use super::{Certificates, Gate, RequestHandler};
use crate::{ClientInfo, Interim};

impl Interim for InterimAnswers {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        InterimAnswers::send(self, status, headers)
    }
}

impl<A: RequestHandler> Http3Answerer for Gate<A> {
    fn answer(&self, request: Request<Upload>, peer: Peer) -> BoxFuture<'_, Response<AnswerBody>> {
        let Peer { address, server_name, interim } = peer;
        let (client, interim) = (address.ip(), Arc::new(interim));
        let client_info = ClientInfo { peer: address, client, is_tls: true, server_name, version: Version::HTTP_3, interim };
        Box::pin(async move { Gate::handle(self, request, client_info).await.map(|body| body.map_err(AnswerError::from).boxed_unsync()) })
    }

    fn upload_window_bytes(&self) -> Option<u32> {
        Some(UPLOAD_WINDOW_BYTES)
    }
}

impl TlsInForce for Certificates {
    fn in_force(&self) -> Arc<ServerConfig> {
        self.config()
    }
}
