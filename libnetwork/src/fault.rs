//! Faults: what does not work on this host, for the operator.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// A lasting difference between what should be and what is.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct Fault {
    /// The thing that does not work.
    pub subject: Subject,
    /// The cause, in one line that names the subject.
    pub text: String,
    /// The action that repairs it.
    pub remedy: String,
}

/// The thing that a [`Fault`] is about, with its name.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Subject {
    /// A container engine, or another program of this host.
    Program(String),
    /// A network.
    Network(String),
    /// A container.
    Container(String),
    /// A service.
    Service(String),
}

impl Fault {
    /// Creates a fault.
    pub fn new(subject: Subject, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            subject,
            text: text.into(),
            remedy: remedy.into(),
        }
    }
}

/// The last failure of each action that is tried again. The key names the action and its object, as in `names/ENDPOINT`.
#[derive(Debug, Default)]
pub(crate) struct Faults(Mutex<BTreeMap<String, Fault>>);

impl Faults {
    /// Records the result of an action: a fault, or `None` after a success.
    pub(crate) fn set(&self, key: &str, fault: Option<Fault>) {
        let mut faults = self.0.lock();
        match fault {
            Some(fault) => faults.insert(key.to_owned(), fault),
            None => faults.remove(key),
        };
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the faults. Forgets those whose object, the part of the key after the first `/`, no longer `exists`.
    pub(crate) fn list(&self, exists: impl Fn(&str) -> bool) -> Vec<Fault> {
        let mut faults = self.0.lock();
        faults.retain(|key, _| key.split_once('/').is_none_or(|(_, object)| exists(object)));
        faults.values().cloned().collect()
    }
}
