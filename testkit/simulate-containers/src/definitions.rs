//! Definitions that must exist, as far as the results of the operators' calls say.
//!
//! The result can be open, for example if both sides of a partition have changed a definition. Then all hosts must only agree.

use std::collections::BTreeMap;
use std::fmt;

use networkdb::internal::Version;
use serde_json::{Map, Value};

use crate::agent::Agent;
use crate::world::{Host, State, World};

/// Kind of a definition.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Kind {
    Network,
    Service,
}

/// Kind and key of a definition.
pub(crate) type RecordName = (Kind, String);

/// Versions of definitions, with their values if they are not deleted.
pub(crate) type Records = BTreeMap<RecordName, (Version, Option<Vec<u8>>)>;

/// A definition that was created.
#[derive(Clone, Debug)]
pub(crate) struct Definition {
    /// Name of the network, or key of the service. Calls with the same one affect each other.
    pub subject: String,
    pub expected: Expected,
    /// No running agent knew its last version for a moment.
    pub is_forgotten: bool,
    /// A host was attached to the network when it was removed, or later. So the network is defined again.
    pub was_used: bool,
}

impl Definition {
    pub(crate) fn new(subject: String, expected: Expected) -> Self {
        Self {
            subject,
            expected,
            is_forgotten: false,
            was_used: false,
        }
    }
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Expected {
    /// It exists with this value.
    Defined(Vec<u8>),
    /// It exists, with the settings of several creations.
    Merged,
    Removed,
    Open,
}

/// A call that changes a definition.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub number: u32,
    pub what: String,
    pub subject: String,
    pub is_creation: bool,
    /// The host knew the last version of the definition.
    pub is_current: bool,
    /// Another host has changed the definition at the same time.
    pub is_disputed: bool,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

/// Result of a successful call.
#[derive(Debug)]
pub(crate) struct Written {
    pub name: RecordName,
    /// `None` if it was removed.
    pub value: Option<Vec<u8>>,
    /// False if an equal definition existed.
    pub is_new: bool,
}

/// Returns the definitions that an agent has.
pub(crate) fn records(agent: &Agent) -> Records {
    let kinds = [(Kind::Network, "networks"), (Kind::Service, "services")];
    let records = kinds.into_iter().flat_map(|(kind, table)| {
        let records = agent.definitions_in(table).into_iter();
        records.map(move |(key, version, value)| ((kind, key), (version, value)))
    });
    records.collect()
}

/// Returns a record without its list of changes, which grows when they arrive or merge.
pub(crate) fn settings(record: &[u8]) -> Map<String, Value> {
    let mut members: Map<_, _> = serde_json::from_slice(record).expect("written by an agent");
    members.remove("changes");
    members
}

/// Merges the definitions of several disks. The newest version wins.
pub(crate) fn merge<'a>(hosts: impl Iterator<Item = &'a Host>) -> Records {
    let mut newest = Records::new();
    for agent in hosts.filter_map(|host| host.agent.as_ref()) {
        for (name, record) in records(agent) {
            match newest.get(&name) {
                Some((version, _)) if *version >= record.0 => {}
                Some(_) | None => drop(newest.insert(name, record)),
            }
        }
    }
    newest
}

impl World {
    /// Returns true if a host has the last version of a definition.
    pub(crate) fn is_current(&self, host: usize, name: &RecordName) -> bool {
        let version = |records: Records| records.get(name).map(|(version, _)| version.clone());
        let held = self.hosts[host].agent.as_ref().map(records);
        held.and_then(version) == version(merge(self.hosts.iter()))
    }

    /// Returns true if another host is still creating a definition, and has failed in the view of this one. It deletes the
    /// definition if it gets no consent.
    fn can_be_withdrawn(&self, host: usize, name: &RecordName, subject: &str) -> bool {
        let mut calls = self.changing.values();
        let is_pending = calls.any(|call| call.is_creation && call.subject == subject);
        let has_failed = |agent: &Agent| {
            let live = agent.db.cluster_peers();
            let record = records(agent).remove(name);
            record.is_some_and(|(version, _)| live.iter().all(|it| it.id != version.owner))
        };
        is_pending && self.hosts[host].agent.as_ref().is_some_and(has_failed)
    }

    pub(crate) fn begin_change(&mut self, mut change: Change) {
        for other in self.changing.values_mut() {
            let both_create = other.is_creation && change.is_creation;
            if other.subject == change.subject && !both_create {
                (other.is_disputed, change.is_disputed) = (true, true);
            }
        }
        self.changing.insert(change.number, change);
    }

    /// The host has failed during the call.
    pub(crate) fn note_interrupted(&mut self, change: &Change) {
        self.changing.remove(&change.number);
        self.note_open(&change.subject);
    }

    fn note_open(&mut self, subject: &str) {
        self.open.insert(subject.to_owned());
        let definitions = self.definitions.values_mut();
        for definition in definitions.filter(|definition| definition.subject == subject) {
            definition.expected = Expected::Open;
        }
    }

    pub(crate) fn note_changed(
        &mut self,
        host: usize,
        change: &Change,
        result: Result<Written, String>,
    ) {
        let change = self.changing.remove(&change.number);
        let change = change.expect("inserted when the call began");
        let was_written =
            |agent: &Agent| records(agent).contains_key(&(Kind::Service, change.subject.clone()));
        let was_written = self.hosts[host].agent.as_ref().is_some_and(was_written);
        let result = match result {
            Ok(written) => {
                let what = if written.is_new { "done" } else { "unchanged" };
                self.note(format_args!("# {change}: {what}, {}", written.name.1));
                Some(written)
            }
            Err(error) => {
                self.note(format_args!("# {change}: {error}"));
                None
            }
        };
        // The other side of a partition can move a service before it learns that the creation was undone.
        let has_failed = change.is_creation && result.is_none();
        if change.is_disputed || has_failed && was_written && (self.is_apart || self.is_split()) {
            return self.note_open(&change.subject);
        }
        let Some(Written {
            name,
            value,
            is_new,
        }) = result
        else {
            return;
        };
        let newest = merge(self.hosts.iter()).remove(&name);
        let is_current = self.is_current(host, &name);
        let is_held = newest.is_some_and(|(_, newest)| newest == value);
        let definition = self.definitions.get(&name);
        let is_forgotten = definition.is_some_and(|definition| definition.is_forgotten);
        let expected = definition.map(|definition| &definition.expected);
        let was_open = matches!(expected, Some(Expected::Open | Expected::Merged));
        // A creation merges with the changes that its host did not know.
        let merges = match (expected, &value) {
            (Some(Expected::Defined(old)), Some(new)) => settings(old) != settings(new),
            _ => was_open,
        };
        let may_miss = change.is_creation && is_new && (self.is_apart || is_forgotten);
        // This call has confirmed the definition, so it may exist even if the call that wrote it fails.
        if change.is_creation && !is_new && definition.is_none() {
            self.open.insert(change.subject.clone());
        }
        let is_open = match (change.is_creation, is_new) {
            // An older definition: the host had not received its removal. Or a later one may still arrive.
            (true, false) if !is_current || !is_held || was_open => return,
            (true, false) if self.can_be_withdrawn(host, &name, &change.subject) => return,
            (true, false) => false,
            (true, true) => may_miss && !is_current,
            (false, _) => !change.is_current,
        };
        let attached = |host: &Host| {
            let networks = host.agent.as_ref().map(|agent| agent.db.networks());
            networks.is_some_and(|networks| networks.iter().any(|it| it.as_str() == name.1))
        };
        let mut containers = self.containers.values();
        let is_used = self.hosts.iter().any(attached)
            || containers.any(|container| container.network.as_str() == name.1);
        let definition = Definition {
            subject: change.subject,
            was_used: value.is_none() && is_used,
            expected: match value {
                _ if is_open => Expected::Open,
                Some(_) if may_miss && merges => Expected::Merged,
                Some(value) => Expected::Defined(value),
                None => Expected::Removed,
            },
            is_forgotten,
        };
        self.definitions.insert(name, definition);
    }

    /// The disk of a host is lost. What only this host had written is open.
    pub(crate) fn note_lost_definitions(&mut self, host: usize) {
        let others = self.hosts.iter().enumerate();
        let others = others.filter(|(other, _)| *other != host);
        let remaining = merge(others.map(|(_, other)| other));
        for (name, (version, _)) in merge(self.hosts.iter()) {
            let is_kept = remaining
                .get(&name)
                .is_some_and(|(kept, _)| *kept == version);
            if !is_kept {
                let definition = Definition::new(name.1.clone(), Expected::Open);
                let definition = self.definitions.entry(name).or_insert(definition);
                definition.expected = Expected::Open;
            }
        }
    }

    /// Records the definitions whose last version no running agent knows. Others can create conflicting ones.
    pub(crate) fn note_forgotten_definitions(&mut self) {
        let is_up = |host: &&Host| matches!(host.state, State::Up | State::Starting);
        let known = merge(self.hosts.iter().filter(is_up));
        for (name, (version, _)) in merge(self.hosts.iter()) {
            let is_known = known.get(&name).is_some_and(|(known, _)| *known == version);
            if let Some(definition) = self.definitions.get_mut(&name).filter(|_| !is_known) {
                definition.is_forgotten = true;
            }
        }
    }
}
