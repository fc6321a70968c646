//! Commands without keys that transactions and scripts can use.

use super::Arguments;
use super::arguments::owned;
use crate::batch::Batch;
use crate::failure::{Result, wrong_arity};
use crate::reply::Reply;

pub(super) fn ping(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    match arguments {
        [_] => Ok(Reply::status("PONG")),
        [_, _] => echo(batch, arguments),
        _ => Err(wrong_arity("ping").into()),
    }
}

pub(super) fn echo(_: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::Bulk(owned(arguments[1])))
}

pub(super) fn time(batch: &mut Batch<'_>, _: Arguments<'_>) -> Result<Reply> {
    let seconds_and_microseconds = [batch.now_ms / 1000, batch.now_ms % 1000 * 1000];
    Ok(Reply::Array(seconds_and_microseconds.map(|part| Reply::Bulk(part.to_string().into())).into()))
}

pub(super) fn publish(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    batch.publish(arguments[1], arguments[2])?;
    Ok(Reply::count(batch.keyspace.subscriber_count(arguments[1])))
}
