//! The shim process: holds the table of descriptors, and serves the agent's commands.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Bound::{Excluded, Unbounded};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::thread;
use std::time::Duration;

use nix::unistd::fexecve;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, ioctl_fionbio, retry_on_intr};
use rustix::net::sockopt::{set_socket_send_buffer_size, socket_peercred};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept_with, getsockname, listen,
    socketpair,
};
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use rustix::stdio::dup2_stdin;
use tracing::{info, warn};

use super::Service;
use super::message::{Connection, Entry, OK, groups};
use super::process::NAME;
use crate::program::resident::{self, BACKLOG};

/// Limit on the bytes of an entry.
const ENTRY_BYTES_MAX: usize = 4 << 10;

/// Limit on the bytes of all entries. This limit and [`TABLE_DESCRIPTORS_MAX`] make the whole table fit into the buffer
/// of a socket, which holds the table while a new version starts.
pub(super) const TABLE_BYTES_MAX: usize = 256 << 10;

/// Limit on the descriptors of all entries.
pub(super) const TABLE_DESCRIPTORS_MAX: usize = 8_192;

/// Limit on connections. Further ones are closed at once.
const CLIENTS_MAX: usize = 16;

/// Size of the buffer for the table, in bytes. The kernel takes less if `net.core.wmem_max` is lower.
const BUFFER_BYTES: usize = 1 << 20;

/// Pause before `accept` is retried after it failed for lack of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Key prefix of entries that are passed once to the service of the next version, and are not stored in the table.
const ONCE: &str = "once/";

/// Runs the shim until its table is empty and no client is connected. `service` uses the descriptors in the table.
///
/// Standard input is a listening Unix socket of the type `SOCK_SEQPACKET`, or the connection from which a new version
/// reads the table. `given` are the first entries of the table. The process must not have opened any other file. This
/// function drops the privileges of the process.
pub fn run(service: impl Service, given: impl IntoIterator<Item = Entry>) -> io::Result<()> {
    let given: Vec<Entry> = given.into_iter().collect();
    let descriptors = given.iter().flat_map(|entry| &entry.descriptors);
    let descriptors = Vec::from_iter(descriptors.map(AsRawFd::as_raw_fd));
    let (input, is_listening) = resident::take_socket(&descriptors)?;
    let owner = owner_of(&input).unwrap_or_else(|| geteuid().as_raw());
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    // With a lower limit, the shim only refuses entries sooner.
    setrlimit(Resource::Nofile, limit).unwrap_or_default();
    resident::confine(NAME);
    let mut server = match is_listening {
        true => Server::new(input, owner, service)?,
        false => Server::resume(&Connection::from(input), service)?,
    };
    // From now on, the kernel reports this process to clients as their peer.
    listen(&server.listener, BACKLOG)?;
    let pid = std::process::id();
    let entries = server.table.entries.len();
    info!(
        pid,
        entries,
        version = env!("CARGO_PKG_VERSION"),
        "shim started"
    );
    server.put(given, &mut Vec::new())?;
    server.serve()
}

/// Returns the owner of a socket's file: the user of the agent.
fn owner_of(socket: &OwnedFd) -> Option<u32> {
    let address = SocketAddrUnix::try_from(getsockname(socket).ok()?).ok()?;
    let file = fs::metadata(OsStr::from_bytes(address.path_bytes()?));
    Some(file.ok()?.uid())
}

/// State of the shim.
#[derive(Debug)]
pub(super) struct Server<S> {
    listener: OwnedFd,
    /// User that may connect, in addition to root.
    owner: u32,
    table: Table,
    service: S,
    clients: Vec<Connection>,
    is_retired: bool,
}

impl<S: Service> Server<S> {
    /// Creates an empty table.
    pub(super) fn new(listener: OwnedFd, owner: u32, service: S) -> io::Result<Self> {
        ioctl_fionbio(&listener, true)?;
        Ok(Self {
            listener,
            owner,
            table: Table::default(),
            service,
            clients: Vec::new(),
            is_retired: false,
        })
    }

    /// Takes over the table of an earlier version from [`Self::hand_over`].
    pub(super) fn resume(earlier: &Connection, service: S) -> io::Result<Self> {
        let broken = || io::Error::other("the earlier version passed no listening socket");
        let first = earlier.receive()?.ok_or_else(broken)?;
        let mut control = first.entries.into_iter().next().ok_or_else(broken)?;
        let owner = control.text.parse().map_err(|_| broken())?;
        let listener = control.descriptors.pop().ok_or_else(broken)?;
        let mut server = Self::new(listener, owner, service)?;
        while let Some(message) = earlier.receive()? {
            for entry in message.entries {
                server.service.put(&entry);
                // Insert without checking the limits, so that a lower limit loses no entry that the earlier version
                // accepted.
                if !entry.key.starts_with(ONCE) {
                    server.table.entries.insert(entry.key.clone(), entry);
                }
            }
        }
        Ok(server)
    }

    /// Returns the connection from which [`Self::resume`] reads the table and the entries in `more`. No process reads
    /// the connection until the new version runs, so all entries must fit into its buffer.
    pub(super) fn hand_over(&self, more: &[Entry]) -> io::Result<Connection> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (own, new) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        set_socket_send_buffer_size(&own, BUFFER_BYTES)?;
        let own = Connection::from(own);
        let control = Entry {
            key: "control".to_owned(),
            text: self.owner.to_string(),
            descriptors: vec![self.listener.try_clone()?],
        };
        own.send("control", &[&control])?;
        for group in groups(self.table.entries.values().chain(more)) {
            own.send("put", &group)?;
        }
        Ok(Connection::from(new))
    }

    /// Serves clients until the table is empty and no client is connected, or until a client sends `retire`.
    pub(super) fn serve(mut self) -> io::Result<()> {
        while !self.is_retired {
            self.accept();
            if self.clients.is_empty() && self.table.entries.is_empty() {
                info!("shim ends, because it holds nothing");
                return Ok(());
            }
            if let Some(client) = self.wait()?
                && !self.answer(client)
            {
                self.clients.remove(client);
            }
        }
        info!("shim ends, because the agent replaces it");
        Ok(())
    }

    /// Accepts all waiting connections.
    fn accept(&mut self) {
        loop {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            match accept_with(&self.listener, flags) {
                Ok(client) if self.is_allowed(&client) && self.clients.len() < CLIENTS_MAX => {
                    self.clients.push(Connection::from(client));
                }
                Ok(_) | Err(Errno::INTR | Errno::CONNABORTED) => {}
                Err(Errno::AGAIN) => return,
                Err(_) => {
                    thread::sleep(ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn is_allowed(&self, client: &OwnedFd) -> bool {
        let user = socket_peercred(client).map(|peer| peer.uid.as_raw());
        user.is_ok_and(|user| user == self.owner || user == 0)
    }

    /// Waits for connections and messages, and returns the oldest client that has sent something. Serving the oldest
    /// first keeps the commands of an agent in order when it reconnects.
    fn wait(&self) -> io::Result<Option<usize>> {
        let sockets = self.clients.iter().map(AsFd::as_fd);
        let sockets = sockets.chain([self.listener.as_fd()]);
        let polled = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN));
        let mut polled: Vec<_> = polled.collect();
        retry_on_intr(|| poll(&mut polled, None))?;
        let mut clients = polled.iter().take(self.clients.len());
        Ok(clients.position(|client| !client.revents().is_empty()))
    }

    /// Answers a message. Returns false if the connection has ended.
    fn answer(&mut self, client: usize) -> bool {
        let mut next = Vec::new();
        let mut results = Vec::new();
        let done = match self.clients[client].receive() {
            Ok(Some(message)) if message.word == "next" => {
                let after = message.entries.first().map_or("", |entry| &entry.key);
                next = self.table.after(after);
                Ok(())
            }
            Ok(Some(message)) => self.perform(&message.word, message.entries, &mut results),
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(error),
            // The kernel reports this error once if the client closed with unread answers. Its last commands can still
            // be read.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return true,
            Ok(None) | Err(_) => return false,
        };
        let answer = done.map_or_else(|error| error.to_string(), |()| OK.to_owned());
        next.extend(&results);
        let sent = self.clients[client].send(&answer, &next);
        // If the send fails because the client has exited, keep the connection, because more of its commands may be
        // queued. If the send would block, the client reads no answers, so disconnect it.
        !sent.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Performs a command, and adds the entries of its answer to `results`.
    fn perform(
        &mut self,
        command: &str,
        entries: Vec<Entry>,
        results: &mut Vec<Entry>,
    ) -> io::Result<()> {
        match command {
            "put" => self.put(entries, results),
            "probe" => {
                let descriptors = self
                    .table
                    .entries
                    .values()
                    .map(|it| it.descriptors.len() as u64);
                let own = ("descriptors".to_owned(), descriptors.sum());
                let counters = self
                    .service
                    .probe()
                    .inspect_err(|error| warn!(%error, "probe failed"))?;
                results.extend(counters.into_iter().chain([own]).map(|(key, count)| Entry {
                    text: count.to_string(),
                    ..Entry::of_key(&key)
                }));
                Ok(())
            }
            "retire" => {
                self.is_retired = true;
                *results = self.stop_service();
                // The answer must fit into one message.
                let fitting = groups(&*results).first().map_or(0, Vec::len);
                results.truncate(fitting);
                Ok(())
            }
            "remove" => {
                for entry in entries {
                    self.table.entries.remove(&entry.key);
                    self.service.remove(&entry.key);
                }
                Ok(())
            }
            "exec" => {
                let programs = entries.into_iter().flat_map(|entry| entry.descriptors);
                let program = programs.last();
                self.exec(&program.ok_or_else(|| io::Error::other("the program is missing"))?)
            }
            _ => Err(io::Error::other("unknown command")),
        }
    }

    /// Stores entries. Adds the keys of those that it refuses to `refused`, and returns one of the reasons.
    fn put(&mut self, entries: Vec<Entry>, refused: &mut Vec<Entry>) -> io::Result<()> {
        let mut done = Ok(());
        for entry in entries {
            if entry.key.starts_with(ONCE) {
                self.service.put(&entry);
                continue;
            }
            let key = Entry::of_key(&entry.key);
            match self.table.put(entry) {
                Ok(entry) => self.service.put(entry),
                Err(error) => {
                    refused.push(key);
                    done = Err(error);
                }
            }
        }
        done
    }

    /// Stops the service, and returns its unfinished work.
    fn stop_service(&mut self) -> Vec<Entry> {
        let mut left = self.service.stop();
        for (number, entry) in left.iter_mut().enumerate() {
            entry.key = format!("{ONCE}{number}");
        }
        left
    }

    /// Replaces this process by another program, which takes over the table. Returns if the program is the same or
    /// cannot run. Clients are disconnected.
    fn exec(&mut self, program: &OwnedFd) -> io::Result<()> {
        let file = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let new = File::from(program.try_clone()?).metadata().map(file)?;
        if fs::metadata("/proc/self/exe").map(file).ok() == Some(new) {
            return Ok(());
        }
        info!("shim continues as another version");
        let left = self.stop_service();
        let failed = self.hand_over(&left).and_then(|table| {
            dup2_stdin(table)?;
            // Use `fexecve`, because `Command::exec` would run a shell if the file is not a program.
            let Err(error) =
                fexecve::<_, _, &std::ffi::CStr>(program, &[c"networkdb", c"shim"], &[]);
            dup2_stdin(File::open("/dev/null")?)?;
            Err(error.into())
        });
        for entry in self.table.entries.values().chain(&left) {
            self.service.put(entry);
        }
        failed.inspect_err(|error| warn!(%error, "cannot run the other version"))
    }
}

/// The entries by key.
#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<String, Entry>,
}

impl Table {
    /// Adds an entry, or replaces the one with the same key, and returns it. A refused entry changes nothing.
    fn put(&mut self, entry: Entry) -> io::Result<&Entry> {
        if entry.key.is_empty() || entry.bytes() > ENTRY_BYTES_MAX {
            return Err(io::Error::other("the entry has no key or is too large"));
        }
        let others = || self.entries.values().filter(|old| old.key != entry.key);
        let bytes: usize = others().map(Entry::bytes).sum();
        let descriptors: usize = others().map(|old| old.descriptors.len()).sum();
        if bytes + entry.bytes() > TABLE_BYTES_MAX
            || descriptors + entry.descriptors.len() > TABLE_DESCRIPTORS_MAX
        {
            return Err(io::Error::other("the table is full"));
        }
        let key = entry.key.clone();
        Ok(self.entries.entry(key).insert_entry(entry).into_mut())
    }

    /// Returns the entries that follow a key, as many as fit into a message.
    fn after(&self, key: &str) -> Vec<&Entry> {
        let following = self.entries.range::<str, _>((Excluded(key), Unbounded));
        let groups = groups(following.map(|(_, entry)| entry));
        groups.into_iter().next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    /// Creates a server with a client.
    fn server() -> (Server<()>, Connection) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let pair = || socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
        let (client, connection) = pair();
        let mut server = Server::new(pair().0, geteuid().as_raw(), ()).unwrap();
        server.clients.push(Connection::from(connection));
        (server, Connection::from(client))
    }

    fn entry(key: &str, text: &str, descriptors: usize) -> Entry {
        let open = || File::open("/dev/null").unwrap().into();
        Entry {
            text: text.to_owned(),
            descriptors: (0..descriptors).map(|_| open()).collect(),
            ..Entry::of_key(key)
        }
    }

    /// Sends a command and returns the answer with the keys of its entries.
    fn ask(server: &mut Server<()>, client: &Connection, word: &str, entry: &Entry) -> String {
        client.send(word, &[entry]).unwrap();
        assert!(server.answer(0));
        let answer = client.receive().unwrap().unwrap();
        let keys = answer.entries.into_iter().map(|entry| entry.key);
        [answer.word]
            .into_iter()
            .chain(keys)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn entries_are_put_listed_and_removed() {
        let (mut server, client) = server();
        let mut ask = |word, entry| ask(&mut server, &client, word, &entry);
        assert_eq!(ask("put", entry("b", "", 1)), "ok");
        assert_eq!(ask("put", entry("a", "old", 1)), "ok");
        assert_eq!(ask("put", entry("a", "new", 2)), "ok");
        assert_eq!(ask("next", entry("", "", 0)), "ok a b");
        assert_eq!(ask("next", entry("a", "", 0)), "ok b");
        assert_eq!(ask("remove", entry("b", "", 0)), "ok");
        assert_eq!(ask("remove", entry("b", "", 0)), "ok");
        assert_eq!(ask("next", entry("", "", 0)), "ok a");
        assert_eq!(server.table.entries["a"].text, "new");
        assert_eq!(server.table.entries["a"].descriptors.len(), 2);
    }

    #[test]
    fn wrong_messages_are_refused_and_the_client_stays() {
        let (mut server, client) = server();
        let mut ask = |word, entry| ask(&mut server, &client, word, &entry);
        assert_eq!(ask("sing", entry("a", "", 1)), "unknown command");
        assert_eq!(ask("exec", entry("a", "", 0)), "the program is missing");
        let unusable = "the entry has no key or is too large";
        assert_eq!(ask("put", entry("", "", 1)), format!("{unusable} "));
        let long = "x".repeat(ENTRY_BYTES_MAX);
        assert_eq!(ask("put", entry("a", &long, 1)), format!("{unusable} a"));
        for (data, reason) in [
            (vec![0xff; 9], "the message is malformed"),
            (vec![b'x'; 40_000], "the message is too long"),
        ] {
            rustix::net::send(&client, &data, rustix::net::SendFlags::empty()).unwrap();
            assert!(server.answer(0));
            assert_eq!(client.receive().unwrap().unwrap().word, reason);
        }
        drop(client);
        assert!(!server.answer(0));
        assert!(server.table.entries.is_empty());
    }

    #[test]
    fn full_table_refuses_entries_and_is_handed_over_whole() {
        let limit = getrlimit(Resource::Nofile);
        let raised = Rlimit {
            current: limit.maximum,
            ..limit
        };
        setrlimit(Resource::Nofile, raised).unwrap();
        let (mut server, _client) = server();
        // Both limits are reached.
        let count = TABLE_BYTES_MAX / ENTRY_BYTES_MAX;
        let text = "x".repeat(ENTRY_BYTES_MAX - 16 - 3);
        for number in 0..count {
            let entry = entry(
                &format!("{number:03}"),
                &text,
                TABLE_DESCRIPTORS_MAX / count,
            );
            server.table.put(entry).unwrap();
        }
        let full = server.table.put(entry("more", "", 0)).unwrap_err();
        assert_eq!(full.to_string(), "the table is full");
        // An existing entry can still be replaced.
        server.table.put(entry("000", "", 0)).unwrap();
        let full = server.table.put(entry("more", "", 129)).unwrap_err();
        assert_eq!(full.to_string(), "the table is full");
        server.table.put(entry("more", "text", 128)).unwrap();
        let new = Server::resume(&server.hand_over(&[]).unwrap(), ()).unwrap();
        assert_eq!(new.owner, server.owner);
        assert_ne!(new.listener.as_raw_fd(), server.listener.as_raw_fd());
        assert_eq!(new.table.entries.len(), count + 1);
        for (old, new) in server
            .table
            .entries
            .values()
            .zip(new.table.entries.values())
        {
            assert_eq!((&old.key, &old.text), (&new.key, &new.text));
            assert_eq!(old.descriptors.len(), new.descriptors.len());
        }
    }

    #[test]
    fn refused_entry_does_not_keep_others_out() {
        let (mut server, client) = server();
        let long = "x".repeat(ENTRY_BYTES_MAX);
        client
            .send("put", &[&entry("a", &long, 1), &entry("b", "", 1)])
            .unwrap();
        assert!(server.answer(0));
        assert_eq!(client.receive().unwrap().unwrap().entries[0].key, "a");
        assert_eq!(server.table.entries.keys().collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn last_commands_of_a_client_count() {
        let (mut server, client) = server();
        for key in ["a", "b"] {
            server.table.put(entry(key, "", 1)).unwrap();
        }
        client.send("next", &[]).unwrap();
        assert!(server.answer(0));
        for key in ["a", "b"] {
            client.send("remove", &[&Entry::of_key(key)]).unwrap();
        }
        // One answer is unread.
        drop(client);
        while server.answer(0) {}
        assert!(server.table.entries.is_empty());
    }

    #[test]
    fn shim_ends_when_it_holds_nothing_and_has_no_client() {
        let (mut server, client) = server();
        server.table.put(entry("a", "", 1)).unwrap();
        let thread = thread::spawn(move || {
            // A listening socket is required here.
            let dir = tempfile::tempdir().unwrap();
            let listener = std::os::unix::net::UnixListener::bind(dir.path().join("s")).unwrap();
            server.listener = listener.into();
            ioctl_fionbio(&server.listener, true).unwrap();
            server.serve()
        });
        client.send("remove", &[&Entry::of_key("a")]).unwrap();
        drop(client);
        thread.join().unwrap().unwrap();
    }
}
