//! Executes a command on keys at this daemon, for its own client or for one whose daemon has relayed it.

use futures_util::future::BoxFuture;
use isochrone_command::{
    ListCommand, ListPage, ReadCommand, Refusal, Served, TransactionCommand, TransactionDone, TypedRead, TypedServed, TypedWrite,
    TypedWritten, WatchCommand, Watching, WriteCommand, Written,
};
use isochrone_config::Mode;
use isochrone_ident::Key;

use crate::components::NodeComponents;
use crate::upgrade::IdempotentRequest;

impl NodeComponents {
    pub(crate) fn read(&self, command: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            self.check_is_in_cluster()?;
            let view = self.local.view.load_full();
            let Some(spec) = view.namespace(&command.ns) else { return Err(Refusal::NoSuchNamespace(command.ns)) };
            let served = match spec.mode {
                Mode::Strong => self.strong_path.read_strong(spec, command).await?,
                Mode::Eventual => self.reads.read(&view, spec, command).await?,
            };
            self.local.lookups.count(&spec.name, served.object.is_some());
            Ok(served)
        })
    }

    pub(crate) fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        self.local.traffic.count_key(&command.ns, command.key.as_bytes(), true);
        self.execute_idempotent(command, |command| {
            if self.local.view.load().is_strong(&command.ns) {
                Box::pin(self.strong_path.write_strong(command))
            } else {
                self.writes.write(command)
            }
        })
    }

    pub(crate) fn list(&self, mut command: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>> {
        self.local.traffic.count();
        Box::pin(async move {
            self.check_is_in_cluster()?;
            let view = self.local.view.load_full();
            // A long key does not fit in a URL. As a cursor, its start stands for all keys that begin with that.
            if let Some(after) = command.after.as_ref().filter(|after| after.as_bytes().len() == Key::BYTES_MAX) {
                let mut last = after.as_bytes().to_vec();
                last.resize(Key::LONG_BYTES_MAX, u8::MAX);
                command.after = Key::long(&last).ok();
            }
            let mut page = match view.namespace(&command.ns) {
                None => return Err(Refusal::NoSuchNamespace(command.ns)),
                Some(spec) if spec.mode == Mode::Strong => self.strong_path.list_strong(command).await?,
                Some(spec) => self.reads.list(&view, spec, command).await?,
            };
            if let Some(start) = page.next.as_ref().and_then(|next| next.as_bytes().get(..Key::BYTES_MAX)) {
                page.next = Key::from_slice(start).ok();
            }
            Ok(page)
        })
    }

    pub(crate) fn read_typed(&self, command: TypedRead) -> BoxFuture<'_, Result<TypedServed, Refusal>> {
        self.local.traffic.count_key(&command.ns, command.key.as_bytes(), false);
        Box::pin(async move {
            self.check_is_in_cluster()?;
            self.reads.read_typed(command).await
        })
    }

    pub(crate) fn write_typed(&self, command: TypedWrite) -> BoxFuture<'_, Result<TypedWritten, Refusal>> {
        self.local.traffic.count_key(&command.ns, command.key.as_bytes(), true);
        self.execute_idempotent(command, |command| Box::pin(self.writes.write_typed(command)))
    }

    pub(crate) fn transact(&self, command: TransactionCommand) -> BoxFuture<'_, Result<TransactionDone, Refusal>> {
        self.execute_idempotent(command, |command| Box::pin(self.strong_path.transact(command)))
    }

    pub(crate) fn watch(&self, command: WatchCommand) -> BoxFuture<'_, Result<Watching, Refusal>> {
        self.local.traffic.count();
        Box::pin(async move {
            self.check_is_in_cluster()?;
            self.watching.watch(command).await
        })
    }

    /// Refuses reads that would be served from this daemon's own data after it has stopped receiving writes (M13).
    fn check_is_in_cluster(&self) -> Result<(), Refusal> {
        if self.local.is_out_of_cluster() {
            Err(Refusal::NotReady { detail: "it is no longer a member of its cluster".into() })
        } else {
            Ok(())
        }
    }

    pub(crate) fn execute_idempotent<'a, R: IdempotentRequest + 'a, T: 'a>(
        &'a self,
        request: R,
        execute: impl FnOnce(R) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Refusal>> {
        self.membership.formats.execute_idempotent(&*self.strong_path, &self.local.view, request, execute)
    }
}
