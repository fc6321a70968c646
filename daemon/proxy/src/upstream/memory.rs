//! A network in memory, for tests and simulations.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_ident::lock;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

use super::{Io, Net, Resolved, ServiceRecord};

/// The buffer size in each direction.
const BUFFER: usize = 64 * 1024;

/// Names and listeners in memory. Cloning shares them.
#[derive(Clone, Default)]
pub struct MemoryNet(Arc<Mutex<MemoryNetTables>>);

#[derive(Default)]
struct MemoryNetTables {
    names: HashMap<String, Resolved>,
    services: HashMap<String, (Vec<ServiceRecord>, Duration)>,
    listeners: HashMap<SocketAddr, mpsc::UnboundedSender<DuplexStream>>,
    lookups: usize,
}

impl MemoryNet {
    fn tables(&self) -> MutexGuard<'_, MemoryNetTables> {
        lock(&self.0)
    }

    /// Sets the addresses of a name. With none, its lookup fails.
    pub fn set_name(&self, name: &str, addresses: &[IpAddr], ttl: Duration) {
        let resolved = Resolved { addresses: addresses.to_vec(), ttl };
        self.tables().names.insert(name.to_owned(), resolved);
    }

    /// Sets the SRV records of a service.
    pub fn set_service(&self, name: &str, records: Vec<ServiceRecord>, ttl: Duration) {
        self.tables().services.insert(name.to_owned(), (records, ttl));
    }

    /// How often names were looked up.
    #[must_use]
    pub fn lookups(&self) -> usize {
        self.tables().lookups
    }

    /// Accepts connections to this address until the receiver is dropped. It replaces an earlier listener.
    #[must_use]
    pub fn listen(&self, address: SocketAddr) -> mpsc::UnboundedReceiver<DuplexStream> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.tables().listeners.insert(address, sender);
        receiver
    }
}

impl Net for MemoryNet {
    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        let mut tables = self.tables();
        tables.lookups += 1;
        let found = tables.names.get(name).filter(|resolved| !resolved.addresses.is_empty()).cloned();
        Box::pin(std::future::ready(found.ok_or_else(|| io::ErrorKind::NotFound.into())))
    }

    fn services(&self, name: &str) -> BoxFuture<'static, io::Result<(Vec<ServiceRecord>, Duration)>> {
        let found = self.tables().services.get(name).cloned();
        Box::pin(std::future::ready(found.ok_or_else(|| io::ErrorKind::NotFound.into())))
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let (here, there) = duplex(BUFFER);
        let listener = self.tables().listeners.get(&to).cloned();
        let is_taken = listener.is_some_and(|listener| listener.send(there).is_ok());
        let connected = if is_taken { Ok(Box::new(here) as Box<dyn Io>) } else { Err(io::ErrorKind::ConnectionRefused.into()) };
        Box::pin(std::future::ready(connected))
    }
}
