//! A Redis client for the parts that need replies and not speed.

use std::net::SocketAddr;
use std::time::Duration;

use redis::{Cmd, FromRedisValue, InfoDict};

use crate::Failure;

const TIMEOUT: Duration = Duration::from_secs(120);
const PIPELINE: usize = 100;

/// The databases of a daemon. To Valkey they are all the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Database {
    Cache = 0,
    Durable = 1,
}

pub(crate) struct Client(redis::Connection);

impl Client {
    pub(crate) fn open(address: SocketAddr, database: Database) -> Result<Self, Failure> {
        Self::open_with(address, database, None)
    }

    pub(crate) fn open_with(address: SocketAddr, database: Database, password: Option<&str>) -> Result<Self, Failure> {
        let user = password.map(|password| format!(":{password}@")).unwrap_or_default();
        let connection =
            redis::Client::open(format!("redis://{user}{address}/{}", database as u8))?.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(connection))
    }

    pub(crate) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        Ok(command.query(&mut self.0)?)
    }

    /// Runs the commands in pipelines, and returns their replies.
    pub(crate) fn query_all<T: FromRedisValue>(&mut self, commands: impl IntoIterator<Item = Cmd>) -> Result<Vec<T>, Failure> {
        let mut commands = commands.into_iter().peekable();
        let mut replies = Vec::new();
        while commands.peek().is_some() {
            let mut pipeline = redis::pipe();
            for command in commands.by_ref().take(PIPELINE) {
                pipeline.add_command(command);
            }
            replies.extend(pipeline.query::<Vec<T>>(&mut self.0)?);
        }
        Ok(replies)
    }

    pub(crate) fn run_all(&mut self, commands: impl IntoIterator<Item = Cmd>) -> Result<(), Failure> {
        self.query_all::<redis::Value>(commands).map(drop)
    }

    pub(crate) fn key_count(&mut self) -> Result<u64, Failure> {
        self.query(&redis::cmd("DBSIZE"))
    }

    /// A number from `INFO`.
    pub(crate) fn info(&mut self, name: &str) -> Result<u64, Failure> {
        self.query::<InfoDict>(&redis::cmd("INFO"))?.get(name).ok_or_else(|| format!("INFO has no {name}").into())
    }
}
