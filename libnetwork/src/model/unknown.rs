//! The parts of a record that this release does not understand.
//!
//! A later release can add a field to a definition, or give a known field a new value. This host must keep such fields
//! and values when it writes the record again.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// The fields of a record for which the struct of the first release has no member.
pub(crate) type Fields = BTreeMap<String, Value>;

/// The stored fields that this release would omit, or write with another value.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Unknown(BTreeMap<String, Kept>);

#[derive(Clone, Debug, Eq, PartialEq)]
struct Kept {
    stored: Value,
    /// The value that this release has read the field as. `None` if this release has ignored the field.
    read_as: Option<Value>,
}

impl Unknown {
    /// Compares the `stored` fields with those that this release has `understood` from them.
    pub(crate) fn new(stored: Fields, mut understood: Fields) -> Self {
        let kept = stored.into_iter().filter_map(|(name, stored)| {
            let read_as = understood.remove(&name);
            (read_as.as_ref() != Some(&stored)).then_some((name, Kept { stored, read_as }))
        });
        Self(kept.collect())
    }

    /// Adds the kept fields to the `known` fields. If a setting was changed after the record was read, its new value is
    /// used instead of the kept value.
    pub(crate) fn add_to(self, mut known: Fields) -> Fields {
        for (name, kept) in self.0 {
            if known.get(&name) == kept.read_as.as_ref() {
                known.insert(name, kept.stored);
            }
        }
        known
    }

    /// Returns the stored value of a field as JSON.
    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|it| it.stored.to_string())
    }

    /// Replaces one field with that of another record.
    pub(crate) fn copy(&mut self, name: &str, from: &Self) {
        copy_entry(&mut self.0, name, &from.0);
    }
}

/// Reads a field. Returns `None` if it is absent, or has a form that this release does not know.
pub(crate) fn read<T: DeserializeOwned>(fields: &Fields, name: &str) -> Option<T> {
    T::deserialize(fields.get(name)?).ok()
}

/// Returns the members of a JSON object that are not null.
pub(crate) fn present(object: Value) -> Fields {
    let mut fields: Fields = serde_json::from_value(object).expect("the caller passes an object");
    fields.retain(|_, value| !value.is_null());
    fields
}

/// Copies the entry for `key` from `from` to `to`. Removes it from `to` if `from` has no such entry.
pub(crate) fn copy_entry<V: Clone>(
    to: &mut BTreeMap<String, V>,
    key: &str,
    from: &BTreeMap<String, V>,
) {
    match from.get(key) {
        Some(value) => to.insert(key.to_owned(), value.clone()),
        None => to.remove(key),
    };
}
