//! The agent's client of the shim, the process that holds descriptors while the agent restarts.
//!
//! The client keeps a copy of each entry. A background thread reads the shim's answers, and restarts and refills the
//! shim if it exits.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{mem, thread};

use base::tasks::spawn_thread;
use parking_lot::Mutex;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{Signal, kill_process};
use tracing::{info, warn};

use super::message::{Connection, Entry, OK, groups};
use super::process::{self, ANSWER_TIME};

/// Timeout for the first answer of a shim. The background thread kills a shim that has not answered by then.
const START_TIME: Duration = Duration::from_secs(10);

/// Shortest and longest pause before a shim that has exited is started again.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(5)];

/// Connection to the shim, with copies of the descriptors that this process has put there. Cheap to clone.
///
/// If the shim exits, a background thread starts another one and fills its table from the copies.
#[derive(Clone, Debug)]
pub struct Shim(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    /// The program to start; none if this process only uses a running shim.
    program: Option<PathBuf>,
    held: Mutex<Held>,
    /// The shim, if this process has started it.
    process: Mutex<Option<Child>>,
    /// Entries that the shim has refused, with the reason.
    refused: Mutex<BTreeMap<String, String>>,
    shares_user: AtomicBool,
}

#[derive(Debug)]
struct Held {
    /// The connection, or the reason why there is none.
    connection: Result<Arc<Connection>, String>,
    entries: BTreeMap<String, Entry>,
    /// Keys that were removed without a connection.
    removed: BTreeSet<String>,
}

impl Shim {
    /// Connects to the shim whose socket is in a directory, and returns the entries that it holds.
    ///
    /// If no shim runs, starts `program` with the argument `shim`. If a shim runs, makes it execute `program`. Without
    /// a program, returns an error of the kind [`ErrorKind::NotFound`] if no shim runs.
    pub fn open(dir: &Path, program: Option<&Path>) -> io::Result<(Self, Vec<Entry>)> {
        let shim = Self::new(dir, program);
        let (connection, found) = shim.0.take_over(ANSWER_TIME)?;
        shim.follow(Some(shim.0.fill(connection)?))?;
        Ok((shim, found))
    }

    /// Same as [`Shim::open`], but if no shim answers in time, returns no entries and keeps trying in the background.
    /// The entries of a shim that answers later are treated as if this process had put them.
    pub fn open_or_retry(dir: &Path, program: &Path) -> io::Result<(Self, Vec<Entry>)> {
        let shim = Self::new(dir, Some(program));
        let (connection, found) = match shim.0.take_over(ANSWER_TIME) {
            Ok((connection, found)) => (Some(shim.0.fill(connection)?), found),
            Err(error) => {
                shim.0.note_failure(&error);
                (None, Vec::new())
            }
        };
        shim.follow(connection)?;
        Ok((shim, found))
    }

    fn new(dir: &Path, program: Option<&Path>) -> Self {
        Self(Arc::new(Shared {
            dir: dir.to_owned(),
            program: program.map(Path::to_owned),
            held: Mutex::new(Held {
                connection: Err(String::new()),
                entries: BTreeMap::new(),
                removed: BTreeSet::new(),
            }),
            process: Mutex::default(),
            refused: Mutex::default(),
            shares_user: AtomicBool::default(),
        }))
    }

    fn follow(&self, connection: Option<Arc<Connection>>) -> io::Result<()> {
        let shared = Arc::downgrade(&self.0);
        spawn_thread("shim", move || follow(&shared, connection)).map(drop)
    }

    /// Adds an entry, or replaces the one with the same key. Does not wait for the shim.
    pub fn put(&self, entry: Entry) {
        let mut held = self.0.held.lock();
        let key = entry.key.clone();
        held.removed.remove(&key);
        held.entries.insert(key.clone(), entry);
        held.send(&key);
    }

    /// Returns the text of an entry that this process has put.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<String> {
        self.read(key, |entry| entry.text.clone())
    }

    /// Reads an entry that this process has put.
    pub fn read<T>(&self, key: &str, read: impl FnOnce(&Entry) -> T) -> Option<T> {
        self.0.held.lock().entries.get(key).map(read)
    }

    /// Changes the text of an entry that this process has put. Does not wait for the shim.
    pub fn set_text(&self, key: &str, text: String) {
        let mut held = self.0.held.lock();
        if let Some(entry) = held.entries.get_mut(key) {
            entry.text = text;
            held.send(key);
        }
    }

    /// Removes an entry. Does not wait for the shim.
    pub fn remove(&self, key: &str) {
        let mut held = self.0.held.lock();
        held.entries.remove(key);
        held.send(key);
        if held.connection.is_err() {
            held.removed.insert(key.to_owned());
        }
    }

    /// Returns the process id of the shim if this process has started it.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.0.process.lock().as_ref().map(Child::id)
    }

    /// Returns true if a shim has answered, and has not exited since.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.0.held.lock().connection.is_ok()
    }

    /// Checks that the shim and its service work, and returns their counters. Waits for the answer, for at most 2 s.
    ///
    /// An error of the kind [`ErrorKind::NotConnected`] means that the background thread is starting a shim.
    pub fn probe(&self) -> io::Result<BTreeMap<String, u64>> {
        if let Err(reason) = &self.0.held.lock().connection {
            return Err(io::Error::new(ErrorKind::NotConnected, reason.clone()));
        }
        let connection = process::open(&self.0.dir)?;
        let counters = call(&connection, "probe", &[])?.into_iter();
        let shares_user = process::shares_user(&connection);
        self.0.shares_user.store(shares_user, Ordering::Relaxed);
        let parse = |entry: Entry| Some((entry.key, entry.text.parse().ok()?));
        Ok(counters.filter_map(parse).collect())
    }

    /// Returns true if, at the last probe, systemd ran the shim as the user of this process. The shim can then read the
    /// agent's secret keys.
    #[must_use]
    pub fn shares_user(&self) -> bool {
        self.0.shares_user.load(Ordering::Relaxed)
    }

    /// Sends the entries again that the shim has refused. Returns their keys, each with the reason.
    pub fn retry_refused(&self) -> BTreeMap<String, String> {
        let mut refused = mem::take(&mut *self.0.refused.lock());
        let mut held = self.0.held.lock();
        refused.retain(|key, _| held.entries.contains_key(key));
        refused.keys().for_each(|key| held.send(key));
        refused
    }

    /// Kills the shim. The background thread then starts another one. Only the work in progress is lost.
    pub fn replace(&self) -> io::Result<()> {
        self.0.kill()
    }
}

impl Held {
    /// Sends the current state of a key to the shim: `put` if this process has an entry for it, otherwise `remove`.
    fn send(&mut self, key: &str) {
        let Ok(connection) = &self.connection else {
            return;
        };
        let sent = match self.entries.get(key) {
            Some(entry) => connection.send("put", &[entry]),
            None => connection.send("remove", &[&Entry::of_key(key)]),
        };
        if let Err(error) = sent {
            // The shutdown makes the background thread connect again and put all entries.
            shutdown(connection, Shutdown::Both).unwrap_or_default();
            self.connection = Err(error.to_string());
        }
    }
}

impl Shared {
    /// Connects to the shim, and starts one if none runs. The returned flag is true if a shim was already running.
    fn connect(&self, wait: Duration) -> io::Result<(Connection, bool)> {
        let (connection, process) = process::connect_or_start(&self.dir, self.program.as_deref())?;
        set_socket_timeout(&connection, Timeout::Recv, Some(wait))?;
        let is_running = process.is_none();
        let old = process.and_then(|process| self.process.lock().replace(process));
        if let Some(mut old) = old {
            // The old shim has exited, or its socket was deleted and no process can reach it.
            drop(old.kill());
            drop(old.wait());
        }
        Ok((connection, is_running))
    }

    /// Makes the first connection, and returns what the shim holds.
    fn take_over(&self, wait: Duration) -> io::Result<(Connection, Vec<Entry>)> {
        let (connection, is_running) = self.connect(wait)?;
        let program = self.program.as_ref().filter(|_| is_running);
        if let Some(shim) = program.and_then(|_| process::peer(&connection)) {
            // Resume the shim in case it is suspended, because it has the only copies of the descriptors. An error is
            // ignored here, because the next call then fails too.
            kill_process(shim, Signal::CONT).unwrap_or_default();
        }
        let found = read_all(&connection)?;
        let Some(program) = program else {
            return Ok((connection, found));
        };
        let connection = match keeps_connection(&connection, program) {
            true => connection,
            // Put the entries again, because the table is empty if the new version has failed.
            false => match self.refill(&found, wait) {
                Ok(new) => new,
                Err(error) => {
                    // The background thread tries again. The caller gets the entries in any case.
                    warn!(%error, "the new version of the shim does not respond");
                    shutdown(&connection, Shutdown::Both).unwrap_or_default();
                    return Ok((connection, found));
                }
            },
        };
        let connection = match self.restart_exposed(&found, wait) {
            Ok(new) => new.unwrap_or(connection),
            Err(error) => {
                // If the shim has exited, the background thread notices that.
                warn!(%error, "cannot restart the shim with a user of its own");
                connection
            }
        };
        Ok((connection, found))
    }

    /// Makes systemd restart a shim that runs as the user of this process, because `exec` cannot change the user.
    /// Returns the connection to the new shim, which gets the entries and the unfinished work of the old one.
    fn restart_exposed(&self, entries: &[Entry], wait: Duration) -> io::Result<Option<Connection>> {
        // Wait until a new version of the shim listens. Until then, the kernel may report systemd as the peer.
        ping(&process::open(&self.dir)?)?;
        let old = process::open(&self.dir)?;
        if !process::shares_user(&old) {
            return Ok(None);
        }
        set_socket_timeout(&old, Timeout::Recv, Some(START_TIME))?;
        let left = call(&old, "retire", &[])?;
        let connection = self.refill(entries, wait)?;
        send_all(&connection, "put", &left)?;
        Ok(Some(connection))
    }

    /// Connects again, and puts entries.
    fn refill(&self, entries: &[Entry], wait: Duration) -> io::Result<Connection> {
        let (connection, _) = self.connect(wait)?;
        send_all(&connection, "put", entries)?;
        Ok(connection)
    }

    /// Connects again, to a new shim if the old one has exited. `is_late` means that no shim has answered this process
    /// yet.
    fn reconnect(&self, is_late: bool) -> io::Result<Arc<Connection>> {
        if !is_late {
            let (connection, _) = self.connect(START_TIME)?;
            ping(&connection)?;
            return self.fill(connection);
        }
        let (connection, found) = self.take_over(START_TIME)?;
        {
            let held = &mut *self.held.lock();
            for entry in found
                .into_iter()
                .filter(|it| !held.removed.contains(&it.key))
            {
                held.entries.entry(entry.key.clone()).or_insert(entry);
            }
        }
        self.fill(connection)
    }

    /// Sends all changes that the shim may lack, and uses the connection from now on.
    fn fill(&self, connection: Connection) -> io::Result<Arc<Connection>> {
        let mut held = self.held.lock();
        let removed: Vec<Entry> = held.removed.iter().map(|key| Entry::of_key(key)).collect();
        send_all(&connection, "remove", &removed)?;
        send_all(&connection, "put", held.entries.values())?;
        held.removed.clear();
        let connection = Arc::new(connection);
        held.connection = Ok(Arc::clone(&connection));
        Ok(connection)
    }

    /// Keeps the reason why there is no connection. Logs it if it is new.
    fn note_failure(&self, error: &io::Error) {
        let reason = error.to_string();
        let before = mem::replace(&mut self.held.lock().connection, Err(reason.clone()));
        if before.err() != Some(reason) {
            warn!(%error, "cannot start the shim; trying again");
        }
    }

    fn kill(&self) -> io::Result<()> {
        if let Some(shim) = process::peer(&process::open(&self.dir)?) {
            return Ok(kill_process(shim, Signal::KILL)?);
        }
        // The shim is still starting and does not listen yet, so the socket does not name its process.
        match &mut *self.process.lock() {
            Some(child) => child.kill(),
            None => Err(io::Error::other("its process is not known")),
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // The shutdown stops the background thread.
        if let Ok(connection) = &self.held.get_mut().connection {
            shutdown(connection, Shutdown::Both).unwrap_or_default();
        }
    }
}

/// Reads the answers of the shim, and reconnects whenever the connection closes. Returns when the last handle is
/// dropped.
fn follow(shared: &Weak<Shared>, mut connection: Option<Arc<Connection>>) {
    let mut is_late = connection.is_none();
    let mut pause = PAUSES[0];
    loop {
        let ended = connection.take().map(|it| wait_for_end(&it, shared));
        if let Some(shared) = shared.upgrade().filter(|_| ended.is_some()) {
            shared.held.lock().connection = Err("it has ended".to_owned());
        }
        pause = match ended {
            Some(true) => PAUSES[0],
            Some(false) | None => (2 * pause).min(PAUSES[1]),
        };
        thread::sleep(pause);
        let Some(shared) = shared.upgrade() else {
            return;
        };
        match shared.reconnect(is_late) {
            Ok(new) => {
                info!("connected to the shim again");
                connection = Some(new);
                is_late = false;
            }
            Err(error) => {
                shared.note_failure(&error);
                let hangs = error.kind() == ErrorKind::TimedOut && shared.program.is_some();
                if hangs && let Err(error) = shared.kill() {
                    warn!(%error, "cannot end the shim, which does not answer");
                }
            }
        }
    }
}

/// Reads answers until the connection closes. Returns true if there was at least one answer.
fn wait_for_end(connection: &Connection, shared: &Weak<Shared>) -> bool {
    let mut has_answered = false;
    let mut reason = String::new();
    // Remove the timeout, so that this thread does not wake up while nothing happens.
    set_socket_timeout(connection, Timeout::Recv, None).unwrap_or_default();
    while let Ok(Some(answer)) = connection.receive() {
        has_answered = true;
        if answer.word == OK {
            continue;
        }
        if answer.word != reason {
            reason = answer.word;
            warn!(reason, "the shim refused an entry");
        }
        if let Some(shared) = shared.upgrade() {
            let refused = answer
                .entries
                .into_iter()
                .map(|it| (it.key, reason.clone()));
            shared.refused.lock().extend(refused);
        }
    }
    has_answered
}

/// Sends a command and returns the entries of the answer.
fn call(connection: &Connection, command: &str, entries: &[&Entry]) -> io::Result<Vec<Entry>> {
    connection.send(command, entries)?;
    match connection.receive() {
        Ok(Some(answer)) if answer.word == OK => Ok(answer.entries),
        Ok(Some(refusal)) => Err(io::Error::other(refusal.word)),
        Ok(None) => Err(ErrorKind::ConnectionReset.into()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    }
}

/// Checks that the shim answers.
fn ping(connection: &Connection) -> io::Result<()> {
    // No entry follows this key, so the answer is empty.
    let last = Entry::of_key(&char::MAX.to_string());
    call(connection, "next", &[&last]).map(drop)
}

/// Returns true if the shim has answered a [`call`] with an error.
fn is_refusal(error: &io::Error) -> bool {
    error.kind() == ErrorKind::Other
}

/// Returns all entries of the shim.
fn read_all(connection: &Connection) -> io::Result<Vec<Entry>> {
    let mut found: Vec<Entry> = Vec::new();
    loop {
        let last = found.last().map_or("", |entry| &entry.key);
        let more = call(connection, "next", &[&Entry::of_key(last)])?;
        if more.is_empty() {
            return Ok(found);
        }
        found.extend(more);
    }
}

fn send_all<'a>(
    connection: &Connection,
    command: &str,
    entries: impl IntoIterator<Item = &'a Entry>,
) -> io::Result<()> {
    let mut groups = groups(entries).into_iter();
    groups.try_for_each(|group| connection.send(command, &group))
}

/// Tells the shim to execute `program`. Returns true if the connection is still open, because the shim already runs
/// that program or has refused it. Executing the program closes the connection.
fn keeps_connection(connection: &Connection, program: &Path) -> bool {
    let exec = |file| call(connection, "exec", &[&Entry::of_file(file)]);
    match File::open(program).and_then(exec) {
        Ok(_) => true,
        Err(error) if is_refusal(&error) => {
            warn!(%error, "the shim cannot run this version");
            true
        }
        Err(_) => false,
    }
}
