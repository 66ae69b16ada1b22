//! Names of tables. A name includes the options of its table, so two nodes cannot disagree about the options.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{NAME_BYTES_MAX, NameError};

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

/// Names a table of a network. Tables with the same name and different options are different tables.
#[derive(Clone, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TableName(Arc<str>);

/// Options of a table.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct TableOptions {
    /// True if every attached node keeps all entries on disk, including the entries of other nodes.
    pub is_stored: bool,
    /// True if the entries remain when the node that wrote them fails or leaves.
    pub is_cluster_owned: bool,
}

impl TableOptions {
    /// Makes every attached node keep the entries on disk, so that they survive a stop of all nodes and the loss of a
    /// disk. A write returns when the entry is on the disk of this node. The other nodes store the entry within about
    /// 100 ms.
    ///
    /// The entries of a node are still removed when it leaves, unless the table is also
    /// [`cluster_owned`](Self::cluster_owned). Deletes are remembered for 30 days, so a stored table suits entries that
    /// are rarely deleted. To write, a node needs a state directory and the feature `disk`.
    #[must_use]
    pub const fn stored(mut self) -> Self {
        self.is_stored = true;
        self
    }

    /// Lets the entries remain when the node that wrote them fails or leaves.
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

    /// Returns true if only a delete ends the entries of the table, because it is stored and cluster-owned.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        options_of(&self.0) == Some(ALL_OPTIONS)
    }

    /// Returns the name without options, under which the table is merged with its twins. A table with other options
    /// than those of [`TableOptions`] is merged with none.
    #[doc(hidden)]
    #[must_use]
    pub fn merged(&self) -> Option<Self> {
        match options_of(&self.0) {
            None => Some(self.clone()),
            Some(STORED..=ALL_OPTIONS) => Self::new(self.as_str()).ok(),
            Some(_) => None,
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

/// Local tables: a node stores them, and neither sends nor lists them. See `engine/tables/aside.rs`.
impl TableName {
    /// Returns the table with the entries that were set aside from this lasting table.
    pub(crate) fn set_aside(&self) -> Self {
        Self(format!("{}{}", char::from(SET_ASIDE), self.as_str()).into())
    }

    /// Returns a table with a time for each writer.
    pub(crate) fn of_times(name: &str) -> Self {
        Self(format!("{}{name}", char::from(TIMES)).into())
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
