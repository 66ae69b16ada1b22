//! The one place that turns a finding, a note or an event into sentences.
//!
//! Hosts exchange and store a [`Message`]. Code that groups, filters or merges reads its code and its arguments.
//!
//! Tests: `daemon/src/text/messages/templates.rs`.

pub(crate) mod events;
pub mod findings;
mod steps;
#[cfg(test)]
pub(crate) mod templates;

use std::sync::LazyLock;

use libnetwork::fault::{Code, Coded, Names, Role};
use regex_lite::Regex;

use super::directory;
use crate::api::RemedyStep;
pub(crate) use crate::api::message::Message;

/// The sentences for a [`Message`].
#[derive(Debug)]
pub(crate) struct Sentences {
    pub(crate) text: String,
    pub(crate) steps: Vec<RemedyStep>,
}

impl From<&Coded> for Message {
    fn from(cause: &Coded) -> Self {
        let mut message = Self {
            code: cause.code.function.to_owned(),
            ..Self::default()
        };
        for (parameter, (_, value)) in cause.code.parameters.iter().zip(&cause.arguments) {
            message.set(parameter, value);
        }
        message
    }
}

impl Message {
    /// Adds the names that `name_of` has for the words in the arguments.
    pub(crate) fn with_names(mut self, name_of: &dyn Fn(&str) -> Option<String>) -> Self {
        let ids = self.arguments.values().flat_map(|it| directory::ids_in(it));
        let names = ids.filter_map(|id| Some((id.to_owned(), name_of(id)?)));
        self.names = names.collect();
        self
    }

    pub(crate) fn is(&self, code: &Code) -> bool {
        self.code == code.function
    }

    /// Returns an argument. A missing one is empty.
    pub(crate) fn get(&self, parameter: &str) -> &str {
        self.arguments.get(parameter).map_or("", String::as_str)
    }

    pub(crate) fn set(&mut self, parameter: &str, value: &str) {
        match value.is_empty() {
            true => self.arguments.remove(parameter),
            false => (self.arguments).insert(parameter.to_owned(), value.to_owned()),
        };
    }

    pub(crate) fn without(&self, parameter: &str) -> Self {
        let mut message = self.clone();
        message.set(parameter, "");
        message
    }

    /// Returns the bytes in the arguments.
    pub(crate) fn size(&self) -> usize {
        self.arguments.values().map(String::len).sum()
    }

    /// Returns the names of the services that it is about.
    pub(crate) fn services(&self) -> Vec<String> {
        let arguments = self.coded().into_iter().flat_map(|it| it.arguments);
        let lists = arguments.filter(|(role, it)| *role == Role::Service && !it.is_empty());
        let names = lists.flat_map(|(_, it)| Vec::from_iter(it.split(", ").map(str::to_owned)));
        names.collect()
    }

    /// Returns the code with its arguments. Returns `None` if another release has other codes or parameters.
    pub(crate) fn coded(&self) -> Option<Coded> {
        let code = all_codes().find(|it| self.is(it))?;
        let mut given = self.arguments.keys();
        let typed = code.roles.iter().zip(code.parameters);
        let arguments = typed.map(|(role, it)| (*role, self.get(it).to_owned()));
        given
            .all(|it| code.parameters.contains(&it.as_str()))
            .then(|| Coded {
                code,
                arguments: arguments.collect(),
            })
    }

    /// Writes the sentences, with the words `reporter` for the host that reports them.
    pub(crate) fn write(&self, reporter: &str) -> Option<Sentences> {
        let cause = self.coded()?;
        let directory = directory::current();
        let names = Names {
            reporter,
            of_ids: &|text| directory.rename(text, |id| self.names.get(id).cloned()),
        };
        Some(Sentences {
            text: without_error_numbers(&cause.write(cause.code.text, names)),
            steps: cause.steps(names).into_iter().map(Into::into).collect(),
        })
    }
}

/// Removes the numbers that the standard library adds to the errors of the system.
fn without_error_numbers(text: &str) -> String {
    static NUMBER: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r" \(os error \d+\)").expect("a valid pattern"));
    NUMBER.replace_all(text, "").into_owned()
}

/// Returns the codes of findings, notes and events.
fn all_codes() -> impl Iterator<Item = &'static Code> {
    let lists = [events::ALL, findings::ALL, libnetwork::fault::codes::ALL];
    #[cfg(test)]
    let lists = templates::replaced(lists);
    lists.into_iter().flatten()
}
