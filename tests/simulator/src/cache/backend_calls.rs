//! Runs the requests of the HTTP API's clients as that API would, but without HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{CachePut, FillOutcome, FillRequest, InvalidateCommand};
use isochrone_command::{
    Backend, Datum, FastRead, FieldDatum, Level, Preconditions, ReadCommand, Refusal, Served, TypedOp, TypedRead, TypedWrite, WriteCommand,
    WriteOp,
};
use isochrone_ident::{CACHE, Key, Kind, Namespace};
use isochrone_node::Node;
use tokio::time::{Instant, timeout_at};

use super::{ApiCall, ApiReply};

/// The default of `http.request_timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct Request<'a> {
    node: &'a Node,
    ns: Namespace,
    key: Key,
    deadline: Instant,
}

pub(super) async fn run(node: &Node, key: &str, call: ApiCall) -> Result<ApiReply, Refusal> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let ns = Namespace::new(CACHE).expect("a valid name");
    let request = Request { node, ns, key: Key::from_slice(key.as_bytes()).expect("a valid key"), deadline };
    let reply = async {
        match call {
            ApiCall::Get => request.get().await,
            ApiCall::Put(value) => request.write(WriteOp::Put { value: value.into(), content_type: None, ttl: None }).await,
            ApiCall::Delete => request.write(WriteOp::Delete).await,
            ApiCall::GetToFill => request.get_to_fill().await,
            ApiCall::Fill { value, tag, token } => request.fill(value, tag, token).await,
            ApiCall::InvalidateTag { waits } => request.invalidate(vec![key.to_owned().into()], None, waits).await,
            ApiCall::InvalidatePrefix => request.invalidate(Vec::new(), Some(key.to_owned().into()), false).await,
            ApiCall::GetMap => request.get_map().await,
            ApiCall::SetFields(fields) => request.update_map(fields, Vec::new()).await,
            ApiCall::RemoveField(name) => request.update_map(BTreeMap::new(), vec![name.to_owned()]).await,
        }
    };
    timeout_at(deadline, reply).await.unwrap_or_else(|_| Err(Refusal::OutcomeUnknown { detail: "the request timed out".into() }))
}

impl Request<'_> {
    async fn get(&self) -> Result<ApiReply, Refusal> {
        if let FastRead::Answer(served) = self.node.glance(&self.ns, self.key.as_bytes(), Level::Local, None) {
            return Ok(value_reply(served));
        }
        let Self { node, ns, key, deadline } = self.clone();
        node.read(ReadCommand { ns, key, level: Level::Local, for_update: false, session: None, deadline }).await.map(value_reply)
    }

    async fn get_to_fill(self) -> Result<ApiReply, Refusal> {
        let reply = self.get().await?;
        if !reply.value.is_empty() {
            return Ok(reply);
        }
        let Self { node, ns, key, .. } = self;
        let fill_time = FillRequest::FILL_TIME_DEFAULT;
        Ok(
            match node.request_fill(FillRequest { ns, key, session: None, fill_time, wait: ApiCall::WAIT, has_stale_value: false }).await? {
                FillOutcome::Token(token) => ApiReply { token: Some(token.to_string()), ..reply },
                FillOutcome::Value(served) => value_reply(served),
                FillOutcome::Neither => reply,
            },
        )
    }

    fn command(self, op: WriteOp) -> WriteCommand {
        let Self { ns, key, deadline, .. } = self;
        let preconditions = Preconditions::default();
        WriteCommand { ns, key, op, preconditions, idempotency_key: None, fingerprint: 0, level: Level::Local, session: None, deadline }
    }

    async fn write(self, op: WriteOp) -> Result<ApiReply, Refusal> {
        self.node.write(self.command(op)).await?;
        Ok(ApiReply::default())
    }

    async fn fill(self, value: String, tag: String, token: Option<String>) -> Result<ApiReply, Refusal> {
        let node = self.node;
        let write = self.command(WriteOp::Put { value: value.into(), content_type: None, ttl: None });
        let token = token.map(|token| token.parse().expect("a daemon has issued it"));
        node.put_cached(CachePut { write, tags: vec![tag.into()], stale_window: Duration::ZERO, token }).await?;
        Ok(ApiReply::default())
    }

    async fn invalidate(self, tags: Vec<Bytes>, prefix: Option<Bytes>, waits: bool) -> Result<ApiReply, Refusal> {
        let wait = if waits { ApiCall::WAIT } else { Duration::ZERO };
        let receipt = self.node.invalidate(InvalidateCommand { ns: self.ns, tags, prefix, wait, session: None }).await?;
        if waits && !receipt.settled {
            return Err(Refusal::OutcomeUnknown { detail: format!("{receipt:?}").into() });
        }
        Ok(ApiReply::default())
    }

    async fn get_map(self) -> Result<ApiReply, Refusal> {
        let Self { node, ns, key, deadline } = self;
        let served = node.read_typed(TypedRead { ns, kind: Kind::Map, key, level: Level::Local, session: None, deadline }).await?;
        Ok(served.datum.map(map_reply).unwrap_or_default())
    }

    async fn update_map(self, set: BTreeMap<String, u64>, remove: Vec<String>) -> Result<ApiReply, Refusal> {
        let Self { node, ns, key, deadline } = self;
        let set = set.into_iter().map(|(name, number)| (name, number.to_string().into())).collect();
        let op = TypedOp::MapUpdate { set, remove, add: Vec::new() };
        let command =
            TypedWrite { ns, key, op, ttl: None, idempotency_key: None, fingerprint: 0, level: Level::Local, session: None, deadline };
        Ok(map_reply(node.write_typed(command).await?.datum))
    }
}

fn value_reply(served: Served) -> ApiReply {
    let value = served.object.map(|object| String::from_utf8_lossy(&object.value).into_owned()).unwrap_or_default();
    ApiReply { value, age: served.receipt.age_ms.map(Duration::from_millis), ..ApiReply::default() }
}

fn map_reply(datum: Datum) -> ApiReply {
    let Datum::Map(fields) = datum else { panic!("a map is {datum:?}") };
    let number = |field| match field {
        FieldDatum::Value(json) => String::from_utf8_lossy(&json).parse().expect("every field is a number"),
        FieldDatum::Counter(count) => panic!("no client has counted to {count}"),
    };
    ApiReply { fields: fields.into_iter().map(|(name, field)| (name, number(field))).collect(), ..ApiReply::default() }
}
