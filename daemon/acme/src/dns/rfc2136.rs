//! Changes a record with a dynamic update over TCP (RFC 2136), signed with TSIG (RFC 8945).

use std::error::Error;

use hickory_proto::op::{Message, Query, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, RecordSet, RecordType, TSigner};
use isochrone_config::DnsSpec;
use isochrone_ident::WallClock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{RecordChange, TxtRecord};
use crate::account::decode_secret;

const RECORD_TTL_SECONDS: u32 = 60;
/// The clock difference that the server should accept, as RFC 8945 section 10 recommends.
const FUDGE_SECONDS: u16 = 300;

type UpdateError = Box<dyn Error + Send + Sync>;

pub(super) async fn update(
    server: &str,
    spec: &DnsSpec,
    record: &TxtRecord,
    change: RecordChange,
    wall: &WallClock,
) -> Result<(), UpdateError> {
    let (name, mut stream) = (Name::from_ascii(&record.name)?, TcpStream::connect(server).await?);
    let zone = zone_of(&name, &mut stream).await?;
    let mut records = RecordSet::with_ttl(name, RecordType::TXT, RECORD_TTL_SECONDS);
    records.add_rdata(RData::TXT(TXT::try_new([record.value.as_bytes()].into_iter())?));
    let mut request = match change {
        RecordChange::Add => update_message::append(records, zone.clone(), false, false),
        RecordChange::Delete => update_message::delete_by_rdata(records, zone.clone(), false),
    };
    if let Some(signer) = signer(spec)? {
        request.finalize(&signer, wall().millis() / 1000)?;
    }
    // The response's own signature is not checked. A forged one could only make the validation fail.
    match exchange(&request, &mut stream).await?.metadata.response_code {
        ResponseCode::NoError => Ok(()),
        code => {
            Err(format!("the update of the zone {zone} got \"{code}\": check the TSIG key, the zone's update policy and the clock").into())
        }
    }
}

fn signer(spec: &DnsSpec) -> Result<Option<TSigner>, UpdateError> {
    let Some((name, secret)) = &spec.tsig else { return Ok(None) };
    let algorithm = match spec.tsig_algorithm.as_str() {
        "hmac-sha384" => TsigAlgorithm::HmacSha384,
        "hmac-sha512" => TsigAlgorithm::HmacSha512,
        _ => TsigAlgorithm::HmacSha256,
    };
    let secret = decode_secret(secret.expose()).ok_or("`acme.dns.tsig_secret` is not base64")?;
    Ok(Some(TSigner::new(secret, algorithm, Name::from_ascii(name)?, FUDGE_SECONDS)?))
}

/// The zone that contains a name. Its SOA is in the answer or the authority section of a response about the name, unless that is an alias.
/// A wildcard can make it one (RFC 4592), and then its parents are tried.
async fn zone_of(name: &Name, stream: &mut TcpStream) -> Result<Name, UpdateError> {
    let mut name = name.clone();
    while !name.is_root() {
        let mut query = Message::query();
        query.add_query(Query::query(name.clone(), RecordType::SOA));
        let response = exchange(&query, stream).await?;
        let is_alias = response.answers.iter().any(|record| record.record_type() == RecordType::CNAME);
        let mut records = response.answers.iter().chain(&response.authorities);
        if !is_alias && let Some(zone) = records.find(|record| record.record_type() == RecordType::SOA && record.name.zone_of(&name)) {
            return Ok(zone.name.clone());
        }
        name = name.base_name();
    }
    Err("it has no zone with this name".into())
}

async fn exchange(request: &Message, stream: &mut TcpStream) -> Result<Message, UpdateError> {
    let bytes = request.to_vec()?;
    stream.write_all(&[&u16::try_from(bytes.len())?.to_be_bytes()[..], &bytes].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    Ok(Message::from_vec(&response)?)
}
