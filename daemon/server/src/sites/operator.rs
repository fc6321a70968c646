//! The proxy's operator API, in JSON.

mod purge;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{HeaderMap, HeaderName, HeaderValue, Response, Uri, request};
use isochrone_edge::{OperatorRefusal, SiteOperator};
use isochrone_proxy::TailError;
use isochrone_proxy::account::POINT_EVERY;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::ProxiedSites;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WhyRequest {
    url: String,
    #[serde(default)]
    fields: std::collections::BTreeMap<String, String>,
    /// For `why`: also send the request to the origin.
    #[serde(default)]
    fetch: bool,
}

impl WhyRequest {
    /// The headers, within the limits that the proxy's listeners set for a request. Errors quote no value: it may be a cookie or a token.
    fn headers(&self, count_max: usize, bytes_max: usize) -> Result<HeaderMap, String> {
        if self.fields.len() > count_max {
            return Err(format!("a request has at most {count_max} headers (`proxy.header_fields`); this one has {}", self.fields.len()));
        }
        let bytes = self.url.len() + self.fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        if bytes > bytes_max {
            return Err(format!("a request's URL and headers have at most {bytes_max} bytes (`proxy.header_bytes`); these have {bytes}"));
        }
        let header = |(name, value): (&String, &String)| -> Result<_, String> {
            let name: HeaderName = name.parse().map_err(|_| format!("{name:?} is not a valid header name"))?;
            let value = HeaderValue::from_bytes(value.as_bytes())
                .map_err(|_| format!("the value of the header `{name}` has a control character"))?;
            Ok((name, value))
        };
        self.fields.iter().map(header).collect()
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

impl ProxiedSites {
    /// The part of [`SiteOperator::sites`] that the survey reads every few seconds. It leaves out each site's last hour, which is most of
    /// it.
    pub(crate) fn health_summary(&self) -> Value {
        let (health, table) = (self.proxy.upstream_health(), self.proxy.table());
        let origins = table.origins().iter().map(|origin| {
            let upstreams: Value = health.get(&origin.name).into_iter().flatten().map(|one| json!({ "is_up": one.is_up })).collect();
            let errors = self.ledger.errors(&origin.name);
            json!({ "name": &*origin.name, "maintenance": origin.site().maintenance, "upstreams": upstreams, "errors": errors })
        });
        json!({ "origins": origins.collect::<Value>() })
    }

    /// Parses a `why` or `warm` request. Returns its URL, its headers, the local `why` report, and its `fetch`.
    fn parse_why_request(&self, question: &[u8]) -> Result<(Uri, HeaderMap, Value, bool), OperatorRefusal> {
        let question: WhyRequest = serde_json::from_slice(question)
            .map_err(|error| OperatorRefusal::Invalid(format!("expected {{\"url\": ..., \"fields\": {{...}}}}: {error}")))?;
        let fields = question.headers(self.header_count_max, self.header_bytes_max).map_err(OperatorRefusal::Invalid)?;
        let url = utf8_percent_encode(question.url.trim(), CONTROLS).to_string().replace(' ', "%20");
        let url: Uri = url.parse().map_err(|error| OperatorRefusal::Invalid(format!("invalid URL {:?}: {error}", question.url)))?;
        if url.host().is_none() || url.scheme().is_none() {
            return Err(OperatorRefusal::Invalid(format!("{:?} has no scheme and host", question.url)));
        }
        let why = self.proxy.why(&url, &fields);
        let why =
            why.ok_or_else(|| OperatorRefusal::NotFound(format!("no origin is configured for {}", url.host().unwrap_or_default())))?;
        Ok((url, fields, json!(why), question.fetch))
    }
}

impl SiteOperator for ProxiedSites {
    fn sites(&self) -> Value {
        let (health, cache) = (self.proxy.upstream_health(), self.proxy.report());
        let origin = |spec: &isochrone_config::Site| {
            let upstreams = health.get(spec.name.as_str()).into_iter().flatten().map(|one| {
                json!({
                    "upstream": one.upstream.as_ref(), "is_up": one.is_up, "reason": one.reason,
                    "in_flight": one.in_flight, "latency_ms": millis(one.latency),
                })
            });
            let mut value = serde_json::to_value(self.ledger.stats(&spec.name)).unwrap_or_default();
            value["name"] = spec.name.as_str().into();
            value["hosts"] = spec.hosts.clone().into();
            value["maintenance"] = spec.maintenance.into();
            value["upstreams"] = upstreams.collect();
            value
        };
        json!({
            "region": self.region,
            "isolated": self.proxy.is_isolated(),
            "point_seconds": POINT_EVERY.as_secs(),
            "cache": {
                "memory_bytes": cache.memory_bytes, "memory_bytes_max": self.memory_bytes, "objects": cache.objects,
                "evictions": cache.evictions, "disk": cache.disk,
            },
            "origins": self.proxy.table().origins().iter().map(|one| origin(one.site())).collect::<Vec<_>>(),
        })
    }

    fn why<'a>(&'a self, question: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>> {
        Box::pin(async {
            let (url, fields, mut why, wants_fetch) = self.parse_why_request(question)?;
            why["regions"] = self.proxy.why_everywhere(&url, &fields).await.into();
            if wants_fetch {
                why["fetch"] = Box::pin(self.proxy.why_fetch(&url, &fields)).await;
            }
            Ok(why)
        })
    }

    fn warm<'a>(&'a self, page: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>> {
        Box::pin(async {
            let (url, ..) = self.parse_why_request(page)?;
            let regions = self.proxy.warm_everywhere(&url).await;
            Ok(json!({ "regions": regions }))
        })
    }

    fn purge(&self, purge: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal> {
        self.purge_as("anyone", purge)
    }

    fn purge_as(&self, actor: &str, purge: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal> {
        purge::purge(&self.proxy, actor, purge)
    }

    fn tail(&self, filter: &[u8]) -> Result<BoxStream<'static, Bytes>, OperatorRefusal> {
        self.proxy.tail(&String::from_utf8_lossy(filter)).map_err(|error| match error {
            TailError::Filter(_) => OperatorRefusal::Invalid(error.to_string()),
            _ => OperatorRefusal::Conflict(error.to_string()),
        })
    }

    fn accepts_purges(&self) -> bool {
        self.proxy.accepts_purges()
    }

    fn has_purge_key(&self, fields: &HeaderMap) -> bool {
        self.proxy.table().rights_of_key(fields).is_some()
    }

    fn compat<'a>(&'a self, head: &'a request::Parts, body: &'a [u8], is_operator: bool) -> BoxFuture<'a, Response<Value>> {
        Box::pin(isochrone_proxy::compat::handle(&self.proxy, head, body, is_operator))
    }
}
