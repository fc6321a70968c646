//! The `EXPIRE` and `TTL` families.

use super::Arguments;
use super::arguments::{Options, integer};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{Result, error, excerpt, invalid_expiry};
use crate::reply::Reply;

/// How a command expresses a point in time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeFormat {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl TimeFormat {
    fn unit_and_origin_ms(self, now_ms: i64) -> (i64, i64) {
        match self {
            Self::Seconds => (1000, now_ms),
            Self::Milliseconds => (1, now_ms),
            Self::UnixSeconds => (1000, 0),
            Self::UnixMilliseconds => (1, 0),
        }
    }

    /// `None` on overflow.
    pub(super) fn to_unix_ms(self, number: i64, now_ms: i64) -> Option<i64> {
        let (unit_ms, origin_ms) = self.unit_and_origin_ms(now_ms);
        number.checked_mul(unit_ms)?.checked_add(origin_ms)
    }
}

pub(super) fn expire(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    expire_if(batch, arguments, TimeFormat::Seconds, "expire")
}

pub(super) fn pexpire(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    expire_if(batch, arguments, TimeFormat::Milliseconds, "pexpire")
}

pub(super) fn expireat(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    expire_if(batch, arguments, TimeFormat::UnixSeconds, "expireat")
}

pub(super) fn pexpireat(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    expire_if(batch, arguments, TimeFormat::UnixMilliseconds, "pexpireat")
}

fn expire_if(batch: &mut Batch<'_>, arguments: Arguments<'_>, format: TimeFormat, command: &str) -> Result<Reply> {
    let mut options = Options(&arguments[3..]);
    let [nx, xx, gt, lt] = options.flags(["nx", "xx", "gt", "lt"]);
    if let Some(unknown) = options.0.first() {
        return Err(format!("ERR Unsupported option {}", excerpt(unknown)).into());
    } else if nx && (xx || gt || lt) {
        return Err(error("ERR NX and XX, GT or LT options at the same time are not compatible"));
    } else if gt && lt {
        return Err(error("ERR GT and LT options at the same time are not compatible"));
    }
    let at_ms = format.to_unix_ms(integer(arguments[2])?, batch.now_ms).ok_or_else(|| invalid_expiry(command))?;
    let applies = batch.get(arguments[1])?.is_some_and(|entry| match entry.expires_at_ms {
        None => !xx && !gt,
        Some(current_ms) => !nx && (!gt || at_ms > current_ms) && (!lt || at_ms < current_ms),
    });
    if applies {
        set_expiry(batch, arguments[1], at_ms)?;
    }
    Ok(Reply::flag(applies))
}

/// A time that is not in the future deletes the key.
pub(super) fn set_expiry(batch: &mut Batch<'_>, key: &[u8], at_ms: i64) -> Result<()> {
    if at_ms <= batch.now_ms {
        return batch.delete(key).map(drop);
    }
    batch.write(key, Effect::SetExpiry(Some(at_ms)))?;
    batch.notify(key, "expire");
    Ok(())
}

pub(super) fn persist(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let expires = batch.get(arguments[1])?.is_some_and(|entry| entry.expires_at_ms.is_some());
    if expires {
        batch.write(arguments[1], Effect::SetExpiry(None))?;
        batch.notify(arguments[1], "persist");
    }
    Ok(Reply::flag(expires))
}

pub(super) fn ttl(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    report(batch, arguments[1], TimeFormat::Seconds)
}

pub(super) fn pttl(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    report(batch, arguments[1], TimeFormat::Milliseconds)
}

pub(super) fn expiretime(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    report(batch, arguments[1], TimeFormat::UnixSeconds)
}

pub(super) fn pexpiretime(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    report(batch, arguments[1], TimeFormat::UnixMilliseconds)
}

fn report(batch: &mut Batch<'_>, key: &[u8], format: TimeFormat) -> Result<Reply> {
    let (unit_ms, origin_ms) = format.unit_and_origin_ms(batch.now_ms);
    Ok(Reply::Integer(match batch.get(key)?.map(|entry| entry.expires_at_ms) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => (at_ms - origin_ms).saturating_add(unit_ms / 2) / unit_ms,
    }))
}
