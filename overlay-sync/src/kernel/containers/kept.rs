//! Caches the netlink sockets of open namespaces, because opening a socket there takes about twenty system calls.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::kernel::sys::netns::{self, NamespaceId};
use crate::kernel::sys::socket::Socket;

/// Limit on the sockets that stay open in one namespace.
const SOCKETS_MAX: usize = 2;

/// The cached namespaces. Each is held open, so the kernel cannot reuse its id for another namespace.
static ALL: Mutex<BTreeMap<NamespaceId, Weak<Kept>>> = Mutex::new(BTreeMap::new());

/// An open namespace with its sockets. It is closed when its last user drops it.
#[derive(Debug)]
pub struct Kept {
    pub(in crate::kernel) id: NamespaceId,
    /// Descriptor of the namespace itself, not of its mount, because an open file on a mount would block unmounting.
    pub(in crate::kernel) file: File,
    sockets: Mutex<Vec<Socket>>,
}

impl Kept {
    /// Returns the namespace with an id, if it has a user.
    pub(super) fn find(id: NamespaceId) -> Option<Arc<Self>> {
        ALL.lock().get(&id)?.upgrade()
    }

    /// Returns the namespace of the calling thread.
    pub(in crate::kernel) fn current() -> io::Result<Arc<Self>> {
        let id = NamespaceId::of(netns::CURRENT.as_ref())?;
        let mut all = ALL.lock();
        if let Some(kept) = all.get(&id).and_then(Weak::upgrade) {
            return Ok(kept);
        }
        let file = netns::current()?;
        let sockets = Mutex::default();
        let kept = Arc::new(Self { id, file, sockets });
        all.retain(|_, it| it.strong_count() > 0);
        all.insert(id, Arc::downgrade(&kept));
        Ok(kept)
    }

    /// Returns a socket that no other caller is using. If all cached sockets are in use, `open` provides a new one.
    pub(super) fn socket(&self, open: impl FnOnce() -> io::Result<Socket>) -> io::Result<Socket> {
        let mut sockets = self.sockets.lock();
        if let Some(free) = sockets.iter_mut().find_map(Socket::lend) {
            return Ok(free);
        }
        let mut new = open()?;
        let lent = new.lend().expect("it is new");
        sockets.push(new);
        sockets.truncate(SOCKETS_MAX);
        Ok(lent)
    }
}
