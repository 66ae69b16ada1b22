//! Names of tables. A name includes the options of its table, so two nodes cannot disagree about the options.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{NAME_BYTES_MAX, NameError, NetworkId};

/// Kind of the name in errors.
const WHAT: &str = "table name";
/// Lowest first character of a user's table name. A lower first character encodes the options of the table.
const FIRST_OF_USERS: u8 = b' ';
const STORED: u8 = 1;
const CLUSTER_OWNED: u8 = 2;
const ALL_OPTIONS: u8 = STORED | CLUSTER_OWNED;
/// Marks a table that is never sent.
const LOCAL: u8 = 4;
/// Options of the entries that were set aside from a lasting table.
const SET_ASIDE: u8 = ALL_OPTIONS | LOCAL;
/// Options of the local tables with the times of writers.
const TIMES: u8 = SET_ASIDE | 8;
/// Options of the shared table with the times of writers.
const SHARED_TIMES: u8 = ALL_OPTIONS | 8;

/// Tables without options that an agent reads in each of its networks.
const AGENT_TABLES: [&str; 5] = [
    "overlay_peer_table",
    "endpoint_table",
    "networks",
    "idle_hosts",
    "discovery",
];
/// Lasting table in which the agents keep the definition of a network, under the id of that network.
const DEFINITION: &str = "definition";

/// Names a table of a network.
#[derive(Clone, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TableName(Arc<str>);

/// Options for the entries that a [`Table`](crate::Table) writes. They do not change what it reads.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct TableOptions {
    /// True if every attached node keeps all entries on disk, including the entries of other nodes.
    pub is_stored: bool,
    /// True if the entries are lasting: they remain when the node that wrote them fails or leaves.
    pub is_cluster_owned: bool,
}

impl TableOptions {
    /// Makes every attached node keep owned entries on disk, as it does with lasting ones. A write returns when the
    /// entry is on the disk of this node, and fails on a node without a state directory or the feature `disk`.
    ///
    /// Deletes of such owned entries are remembered for 30 days, so this suits entries that are rarely deleted.
    #[must_use]
    pub const fn stored(mut self) -> Self {
        self.is_stored = true;
        self
    }

    /// Writes lasting entries, like [`Network::lasting_table`](crate::Network::lasting_table).
    #[must_use]
    pub const fn cluster_owned(mut self) -> Self {
        self.is_cluster_owned = true;
        self
    }
}

impl TableName {
    /// Validates the name of a table without options.
    pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
        Self::with_options(text, TableOptions::default())
    }

    /// Validates the name of a table with options.
    pub fn with_options(text: impl AsRef<str>, options: TableOptions) -> Result<Self, NameError> {
        let text = text.as_ref();
        if options_of(text).is_some() {
            return Err(NameError::ControlCharacter { what: WHAT });
        }
        let stored = u8::from(options.is_stored) * STORED;
        let owned = u8::from(options.is_cluster_owned) * CLUSTER_OWNED;
        match stored | owned {
            0 => Self::decode(text),
            encoded => Self::decode(format!("{}{text}", char::from(encoded))),
        }
    }

    /// Validates a name as nodes exchange it. Options of later versions are kept.
    pub(crate) fn decode(encoded: impl AsRef<str>) -> Result<Self, NameError> {
        let encoded = encoded.as_ref();
        match encoded.len() {
            bytes if bytes > NAME_BYTES_MAX => Err(NameError::TooLong { what: WHAT, bytes }),
            _ if name_in(encoded).is_empty() => Err(NameError::Empty { what: WHAT }),
            _ => Ok(Self(encoded.into())),
        }
    }

    /// Returns the name with the options, as nodes exchange it.
    pub(crate) fn encoded(&self) -> &str {
        &self.0
    }

    /// Returns the name without the options.
    #[must_use]
    pub fn as_str(&self) -> &str {
        name_in(&self.0)
    }

    /// Returns the options of the table.
    #[must_use]
    pub fn options(&self) -> TableOptions {
        let options = options_of(&self.0).unwrap_or(0);
        TableOptions {
            is_stored: options & STORED != 0,
            is_cluster_owned: options & CLUSTER_OWNED != 0,
        }
    }

    /// Returns true if only a delete or their expiry ends the entries of the table.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        matches!(options_of(&self.0), Some(CLUSTER_OWNED | ALL_OPTIONS))
    }

    /// Returns true if every attached node with a disk stores all records of the table.
    pub(crate) fn is_stored(&self) -> bool {
        options_of(&self.0).is_some_and(|it| it & ALL_OPTIONS != 0)
    }

    /// Returns the twin for new lasting entries.
    #[doc(hidden)]
    pub fn lasting(&self) -> Result<Self, NameError> {
        Self::with_options(
            self.as_str(),
            TableOptions::default().stored().cluster_owned(),
        )
    }

    /// Returns true if the table is read together with those of the same name. That holds for the options of
    /// [`TableOptions`].
    pub(crate) fn is_twin(&self) -> bool {
        options_of(&self.0).is_none_or(|it| (STORED..=ALL_OPTIONS).contains(&it))
    }

    /// Returns the name without options, if the table is a twin.
    #[doc(hidden)]
    #[must_use]
    pub fn merged(&self) -> Option<Self> {
        match options_of(&self.0) {
            None => Some(self.clone()),
            Some(_) => self.is_twin().then(|| Self(self.as_str().into())),
        }
    }

    /// Returns this name with each set of options, beginning with none. The longest names have no room for options.
    pub(crate) fn twins(&self) -> impl Iterator<Item = Self> {
        let name = self.as_str();
        let with = move |options| Self::decode(format!("{}{name}", char::from(options))).ok();
        let others = (STORED..=ALL_OPTIONS).filter_map(with);
        std::iter::once(Self(name.into())).chain(others)
    }
}

/// The tables of the agents.
#[doc(hidden)]
impl TableName {
    /// Returns true if the agents read the owned entries under this name.
    #[must_use]
    pub fn is_read_by_agents(&self, network: &NetworkId) -> bool {
        network.is_of_agents() || AGENT_TABLES.contains(&self.as_str())
    }

    /// Returns true if the agents keep records under a key that no write to a twin may end.
    #[must_use]
    pub fn is_reserved(&self, network: &NetworkId, key: &str) -> bool {
        network.is_of_agents() || self.as_str() == DEFINITION && key == network.as_str()
    }

    /// Returns true if networks or containers need the records of this twin.
    pub(crate) fn is_of_agents(&self, network: &NetworkId) -> bool {
        network.is_of_agents()
            || AGENT_TABLES.contains(&self.encoded())
            || self.is_lasting() && self.as_str() == DEFINITION
    }

    /// Returns true if the table has lasting entries of users.
    pub(crate) fn is_releasable(&self, network: &NetworkId) -> bool {
        self.is_lasting() && !self.is_of_agents(network)
    }
}

#[doc(hidden)]
impl NetworkId {
    /// Returns true for a network in which the agents keep their own state.
    #[must_use]
    pub fn is_of_agents(&self) -> bool {
        self.as_str() == "_cluster" || self.as_str().starts_with("_host-")
    }
}

/// Local tables: a node stores them, and neither sends nor lists them. See `engine/tables/aside.rs`.
impl TableName {
    /// Returns the table with the entries that were set aside from the tables of this name.
    pub(crate) fn set_aside(&self) -> Self {
        Self(format!("{}{}", char::from(SET_ASIDE), self.as_str()).into())
    }

    /// Returns a table with a time for each writer.
    pub(crate) fn of_times(name: &str) -> Self {
        Self(format!("{}{name}", char::from(TIMES)).into())
    }

    /// Returns the table with the time up to which each writer's tombstones were released. It is not local.
    pub(crate) fn released() -> Self {
        Self(format!("{}released", char::from(SHARED_TIMES)).into())
    }

    pub(crate) fn is_released(&self) -> bool {
        options_of(&self.0) == Some(SHARED_TIMES)
    }

    /// Returns true if no reader or watcher sees the table.
    pub(crate) fn is_internal(&self) -> bool {
        self.is_local() || self.is_released()
    }

    pub(crate) fn is_set_aside(&self) -> bool {
        options_of(&self.0) == Some(SET_ASIDE)
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(options_of(&self.0), Some(SET_ASIDE | TIMES))
    }
}

/// Returns the first character if it encodes options.
fn options_of(encoded: &str) -> Option<u8> {
    let first = encoded.bytes().next();
    first.filter(|first| *first < FIRST_OF_USERS)
}

/// Returns what follows the options.
fn name_in(encoded: &str) -> &str {
    &encoded[usize::from(options_of(encoded).is_some())..]
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl TryFrom<String> for TableName {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        Self::new(text)
    }
}

impl From<TableName> for String {
    fn from(name: TableName) -> Self {
        name.as_str().into()
    }
}

impl std::str::FromStr for TableName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::new(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_part_of_the_name_and_are_not_shown() {
        let options = |is_stored, is_cluster_owned| TableOptions {
            is_stored,
            is_cluster_owned,
        };
        for (options, encoded) in [
            (options(false, false), "t"),
            (options(true, false), "\x01t"),
            (options(false, true), "\x02t"),
            (options(true, true), "\x03t"),
        ] {
            let name = TableName::with_options("t", options).unwrap();
            assert_eq!((name.encoded(), name.as_str()), (encoded, "t"));
            assert_eq!(name.to_string(), "t");
            assert_eq!(name.options(), options);
            assert_eq!(TableName::decode(encoded), Ok(name));
        }
    }

    #[test]
    fn names_of_users_do_not_begin_with_options() {
        for text in ["\x01t", "\x1ft", "\0"] {
            let refused = TableName::new(text).unwrap_err();
            assert_eq!(
                refused.to_string(),
                "table name begins with a control character"
            );
        }
        assert!(TableName::new(" t").is_ok());
        assert!(TableName::new("t\x01").is_ok());
    }

    #[test]
    fn name_without_a_character_of_its_own_is_empty() {
        for encoded in ["", "\x01", "\x1f"] {
            let refused = TableName::decode(encoded).unwrap_err();
            assert_eq!(refused, NameError::Empty { what: WHAT });
        }
        let long = "x".repeat(NAME_BYTES_MAX);
        assert!(TableName::decode(&long).is_ok());
        assert!(TableName::decode(format!("\x01{long}")).is_err());
    }

    #[test]
    fn options_of_later_versions_are_kept() {
        let name = TableName::decode("\x06t").unwrap();
        assert!(name.options().is_cluster_owned);
        assert_eq!(name.encoded(), "\x06t");
    }
}
