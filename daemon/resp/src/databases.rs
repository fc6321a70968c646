//! The databases of the listener, and the one that a connection has selected (R10).
//!
//! phpredis and ioredis go on after a failed `SELECT`. So that they cannot use another application's keys, such a connection has no
//! database until a `SELECT` succeeds.

use std::sync::Arc;

use isochrone_command::{RedisBackend, RedisDatabase};
use isochrone_ident::{CACHE, Namespace, cache_databases};
use isochrone_redis::Reply;

use crate::server_commands::integer;
use crate::session::Client;

pub(crate) type Databases = Arc<[Arc<RedisDatabase>]>;

/// The databases of a cluster whose file lists none.
pub(crate) struct DefaultDatabases {
    all: Databases,
    /// Those that exist until `upgrade finish`.
    before_upgrade: Databases,
}

impl DefaultDatabases {
    pub(crate) fn new(has_builtin_databases: bool) -> Self {
        let names: &[&str] = if has_builtin_databases { &[CACHE, "data", "strong"] } else { &[CACHE] };
        let namespaces = names.iter().filter_map(|name| Namespace::new(name).ok());
        let mut all: Vec<_> = (0..).zip(namespaces).map(|(number, ns)| Arc::new(RedisDatabase::new(number, ns))).collect();
        let before_upgrade = all.clone().into();
        for (number, ns) in cache_databases().skip(all.len() - 1) {
            let mut database = RedisDatabase::new(number, ns);
            database.shared_channels = Some(all[0].namespace.clone());
            all.push(Arc::new(database));
        }
        Self { all: all.into(), before_upgrade }
    }

    /// The databases that exist now: those of the cluster file, or else these.
    pub(crate) fn unless_listed(&self, backend: &dyn RedisBackend) -> Databases {
        let listed = backend.databases();
        if !listed.is_empty() {
            listed
        } else if backend.has_cache_databases() {
            Arc::clone(&self.all)
        } else {
            Arc::clone(&self.before_upgrade)
        }
    }
}

impl Client {
    pub(crate) fn select(&mut self, number: &[u8]) -> Result<Reply, Reply> {
        self.fail_select();
        let number = integer(number)?;
        let Some(database) = u32::try_from(number).ok().and_then(|number| self.service.database(number)) else {
            let error = format!("ERR DB index is out of range: {}", self.remedy(number));
            self.service.refused.unsupported("select", &error);
            return Err(Reply::error(&error));
        };
        self.selected = database.number;
        self.database = Some(database);
        self.has_failed_select = false;
        Ok(Reply::OK)
    }

    /// Leaves the selected database. Call it whenever a `SELECT` gets an error, whatever the cause.
    pub(crate) fn fail_select(&mut self) {
        self.has_failed_select = true;
        self.database = None;
    }

    /// The error has a prefix of its own, because phpredis turns `ERR` into `false` and raises the others.
    pub(crate) fn selected_database(&self) -> Result<&Arc<RedisDatabase>, Reply> {
        self.database.as_ref().ok_or_else(|| {
            self.refuse_with(&if self.has_failed_select {
                "NODB the last SELECT failed, so this connection has no database: select one that exists".to_owned()
            } else {
                format!("NODB the selected database does not exist: {}", self.remedy(self.selected.into()))
            })
        })
    }

    /// What an operator can do about a database that does not exist.
    fn remedy(&self, number: i64) -> String {
        let is_default = self.service.default_databases.all.iter().any(|database| i64::from(database.number) == number);
        if is_default && self.service.backend.databases().is_empty() {
            format!("database {number} exists once this daemon has joined its cluster, and `isochrone upgrade finish` has been run")
        } else {
            format!("map database {number} to a namespace with a [[redis_database]] table in the cluster file")
        }
    }
}
