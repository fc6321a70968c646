//! Runs the requests of the HTTP API's clients as that API would, but without HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_command::{
    Backend, Datum, FastRead, FieldDatum, Level, Preconditions, ReadCommand, Refusal, TypedOp, TypedRead, TypedWrite, WriteCommand, WriteOp,
};
use isochrone_ident::{CACHE, Key, Kind, Namespace};
use isochrone_node::Node;
use tokio::time::{Instant, timeout_at};

use super::{ApiCall, ApiReply};

/// The default of `http.request_timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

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
            ApiCall::GetMap => request.get_map().await,
            ApiCall::SetFields(fields) => request.update_map(fields, Vec::new()).await,
            ApiCall::RemoveField(name) => request.update_map(BTreeMap::new(), vec![name.to_owned()]).await,
        }
    };
    timeout_at(deadline, reply).await.unwrap_or_else(|_| Err(Refusal::OutcomeUnknown { detail: "the request timed out".into() }))
}

impl Request<'_> {
    async fn get(self) -> Result<ApiReply, Refusal> {
        let Self { node, ns, key, deadline } = self;
        let served = match node.glance(&ns, key.as_bytes(), Level::Local, None) {
            FastRead::Answer(served) => served,
            FastRead::Ask => node.read(ReadCommand { ns, key, level: Level::Local, for_update: false, session: None, deadline }).await?,
        };
        let value = served.object.map(|object| String::from_utf8_lossy(&object.value).into_owned()).unwrap_or_default();
        Ok(ApiReply { value, age: served.receipt.age_ms.map(Duration::from_millis), ..ApiReply::default() })
    }

    async fn write(self, op: WriteOp) -> Result<ApiReply, Refusal> {
        let Self { node, ns, key, deadline } = self;
        let preconditions = Preconditions::default();
        let command = WriteCommand {
            ns,
            key,
            op,
            preconditions,
            idempotency_key: None,
            fingerprint: 0,
            level: Level::Local,
            session: None,
            deadline,
        };
        node.write(command).await?;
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

fn map_reply(datum: Datum) -> ApiReply {
    let Datum::Map(fields) = datum else { panic!("a map is {datum:?}") };
    let number = |field| match field {
        FieldDatum::Value(json) => String::from_utf8_lossy(&json).parse().expect("every field is a number"),
        FieldDatum::Counter(count) => panic!("no client has counted to {count}"),
    };
    ApiReply { fields: fields.into_iter().map(|(name, field)| (name, number(field))).collect(), ..ApiReply::default() }
}
