//! Derives from a container's labels its identity in isolated networks, and the clients that it admits. Does no I/O.
//!
//! The label `networkdb.identity` replaces the identity that Compose or swarm gives, so a renamed service can keep its
//! access.
//!
//! Labels that a container inherits from its image are ignored. Compose also writes its project label into the images
//! that it builds, so that label alone does not prove that Compose started a container. Compose's `config-hash` label
//! does prove it, because Compose puts that label only on containers, never on images.

use std::collections::BTreeMap;

use overlay_sync::model::isolation::{ALLOW_MAX, Access, is_identity};
use serde::{Deserialize, Serialize};

use super::excerpt;
use super::image::{SWARM_SERVICE, SWARM_TASK};
use super::member::{LABEL_PREFIX, unquoted};
use crate::model::networks::Name;

pub(super) const ALLOW: &str = "networkdb.allow";
pub(super) const IDENTITY: &str = "networkdb.identity";

/// Start of the project of a rootless user. The name of the user follows.
pub const USER_PROJECT: &str = "user.";

const PROJECT: &str = "com.docker.compose.project";
const SERVICE: &str = "com.docker.compose.service";
const HASHES: [&str; 2] = [
    "com.docker.compose.config-hash",
    "io.podman.compose.config-hash",
];
const STACK: &str = "com.docker.stack.namespace";

/// The labels that Compose, Podman and Swarm set, and from which an identity is derived.
pub(super) const OF_ENGINES: [&str; 6] =
    [PROJECT, SERVICE, HASHES[0], HASHES[1], STACK, SWARM_TASK];

type Labels = BTreeMap<String, String>;

/// The identity and the access rules that the labels of a container claim.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Claimed {
    /// The identity of the container; `None` if the identity is derived from the container's name.
    identity: Option<String>,
    allow: Option<String>,
    /// The labels that have no effect, each with the reason.
    errors: Vec<String>,
    /// True if the container has the label `networkdb.allow` or `networkdb.identity`.
    pub(crate) has_labels: bool,
    /// The label that should turn clients away.
    #[serde(skip_serializing_if = "Option::is_none")]
    restriction: Option<Restriction>,
}

/// A label that should turn clients away. Its text says why the label would have no effect.
#[derive(
    Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Restriction {
    /// The label `networkdb.allow`, which needs an isolated or watched network.
    #[display(
        "the label {ALLOW} would have no effect, because no network of the container is isolated"
    )]
    Allow,
    /// The key of a label that looks like `networkdb.allow`.
    #[display("the label {_0:?} would have no effect; write {ALLOW}")]
    Mistyped(String),
}

impl Restriction {
    /// Returns the error for a container that is refused in a network.
    #[must_use]
    pub(crate) fn refusal(&self, network: &str) -> String {
        match self {
            Self::Allow => format!(
                "{self}; leave it out, or set it empty if the image has it, or first run: networkdb network update {network} --isolated=watch"
            ),
            Self::Mistyped(_) => self.to_string(),
        }
    }
}

impl Claimed {
    /// Reads the labels of a container, and removes `networkdb.allow` and `networkdb.identity` from `labels`.
    /// `of_image` holds the labels of the container's image, or the reason why they are unknown.
    pub fn take(labels: &mut Labels, of_image: Result<&Labels, &str>) -> Self {
        let own = |key: &str| {
            let value = labels.get(key)?;
            (of_image.ok()?.get(key) != Some(value)).then_some(value)
        };
        let mut claimed = Self::default();
        let [allow, identity] = [ALLOW, IDENTITY].map(|key| {
            let is_overridden = of_image.is_ok_and(|it| it.contains_key(key));
            let value = labels.get(key).map(|it| unquoted(it));
            let value = value.filter(|it| !(is_overridden && it.is_empty()))?;
            claimed.has_labels = true;
            if own(key).is_none() && of_image.is_ok() {
                let error = "has no effect, because its image has that label with the same value";
                claimed.errors.push(format!("label {key} {error}"));
            }
            Some(own(key).map(|_| value))
        });
        // The label of an image counts too, because the user may have given the same value.
        let given = allow.and(labels.get(ALLOW));
        let restricts = given.is_some_and(|it| !Access::new("", Some(unquoted(it))).admits_all());
        let is_inherited = |key: &str| of_image.is_ok() && own(key).is_none();
        let mistyped = labels
            .iter()
            .find(|(key, it)| is_mistyped(key) && !it.is_empty() && !is_inherited(key));
        let mistyped = mistyped.map(|(key, _)| Restriction::Mistyped(excerpt(key)));
        claimed.restriction = mistyped.or(restricts.then_some(Restriction::Allow));
        // Keep one character more than the limit, so that a later check still sees that the label is too long.
        let cut = |it: &str| it.chars().take(ALLOW_MAX + 1).collect();
        claimed.allow = allow.map(|it| cut(it.unwrap_or("none")));
        let is_composed = HASHES.into_iter().any(|it| own(it).is_some());
        let is_composed = is_composed || own(PROJECT).and(own(SERVICE)).is_some();
        let composed = labels.get(PROJECT).zip(labels.get(SERVICE));
        let composed = composed.map(|(project, service)| format!("{project}/{service}"));
        let task = own(SWARM_TASK).and(labels.get(SWARM_SERVICE));
        let stacked = task.zip(own(STACK)).and_then(|(service, stack)| {
            let short = service.strip_prefix(stack.as_str())?.strip_prefix('_')?;
            Some(format!("{stack}/{short}"))
        });
        let of_engine = stacked.or(composed.filter(|_| is_composed && task.is_none()));
        let identity = identity.flatten().map(|it| it.trim().to_owned());
        let named = identity.as_ref().or(of_engine.as_ref());
        if let Some(wrong) = named.filter(|it| !is_identity(it)) {
            let error = format!("its identity {:?} is not PROJECT/SERVICE", excerpt(wrong));
            claimed.errors.push(error);
        }
        // A Swarm task without an identity uses the name of its service, because the task's name changes with each
        // update.
        let identity = identity
            .into_iter()
            .chain(of_engine)
            .find(|it| is_identity(it));
        let identity = identity.or(task.map(|service| format!("/{service}")));
        claimed.identity = identity.map(|it| it.to_ascii_lowercase());
        let unknown = of_image.err().map(|it| {
            format!("its labels do not count, because those of its image are unknown: {it:.200}")
        });
        claimed.errors.extend(unknown);
        labels.retain(|key, _| ![ALLOW, IDENTITY].contains(&key.as_str()));
        claimed
    }

    /// Reads an identity and an allow list from the flags of a command. Returns the reason if a flag is malformed.
    pub fn of_flags(identity: Option<&str>, allow: Option<&str>) -> Result<Self, String> {
        let given = [(IDENTITY, identity), (ALLOW, allow)].into_iter();
        let given = given.filter_map(|(key, it)| Some((key.to_owned(), it?.to_owned())));
        let claimed = Self::take(&mut given.collect(), Ok(&Labels::new()));
        let error = claimed.errors().into_iter().next();
        error.map_or(Ok(claimed), Err)
    }

    /// Adds the labels of another container in the same network namespace. An existing identity is kept, and the two
    /// allow lists are joined.
    pub fn merge(&mut self, other: &Self) {
        self.identity = self.identity.take().or(other.identity.clone());
        let mut lists = Vec::from_iter(self.allow.iter().chain(&other.allow).cloned());
        lists.dedup();
        self.allow = (!lists.is_empty()).then(|| lists.join(","));
        self.errors.extend(other.errors.iter().cloned());
        self.has_labels |= other.has_labels;
        self.restriction = self.restriction.take().max(other.restriction.clone());
    }

    /// Returns the label that the container's networks would ignore. `is_isolated` is true if one of them is isolated
    /// or watched.
    #[must_use]
    pub(crate) fn ignored(&self, is_isolated: bool) -> Option<&Restriction> {
        let restriction = self.restriction.as_ref();
        restriction.filter(|it| !(is_isolated && **it == Restriction::Allow))
    }

    /// Returns the value of the label `networkdb.allow`.
    pub(crate) fn allow(&self) -> Option<&str> {
        self.allow.as_deref()
    }

    /// Gives the container the identity `/NAME`, unless it already has an identity.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.identity
            .get_or_insert_with(|| format!("/{name}").to_ascii_lowercase());
        self
    }

    /// Puts a container with a name into the project of a user, whatever project its labels name. That project has a
    /// dot in its name, which no project of Compose can have.
    pub(crate) fn of_user(mut self, user: &Name, name: &str) -> Self {
        let own = self.identity.as_ref().and_then(|it| it.split_once('/'));
        let service = own.map_or(name, |(_, service)| service);
        self.identity = Some(format!("{USER_PROJECT}{user}/{service}").to_ascii_lowercase());
        self
    }

    /// Returns the access fields of the container. `name` is used only if the labels give no identity.
    pub(crate) fn access(&self, name: &str) -> Access {
        let Self {
            identity, allow, ..
        } = self.clone().named(name);
        Access::new(&identity.unwrap_or_default(), allow.as_deref())
    }

    /// Describes the labels and the entries that have no effect.
    pub(crate) fn errors(&self) -> Vec<String> {
        [self.errors.clone(), self.access("").errors()].concat()
    }
}

/// Returns true if a word begins with `meant`, or differs from it by one typing error. Case does not matter.
#[must_use]
pub fn resembles(word: &str, meant: &str) -> bool {
    let word = excerpt(word.trim()).to_ascii_lowercase();
    word.starts_with(meant) || strsim::osa_distance(&word, meant) <= 1
}

/// Returns true for the key of a label that is not `networkdb.allow`, but seems to have its purpose.
fn is_mistyped(key: &str) -> bool {
    let others = ["deny", "isolat"].map(|it| format!("{LABEL_PREFIX}{it}"));
    key != ALLOW && (resembles(key, ALLOW) || others.iter().any(|it| resembles(key, it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Pairs<'a> = &'a [(&'a str, &'a str)];

    const BUILT: Pairs<'_> = &[(PROJECT, "shop"), (SERVICE, "web")];

    fn map(all: Pairs<'_>) -> Labels {
        let owned = |(key, it): &(&str, &str)| ((*key).to_owned(), (*it).to_owned());
        all.iter().map(owned).collect()
    }

    /// Returns identity, label and number of errors of the container `c`, whose labels the engine has merged with those of its image.
    fn read(image: Pairs<'_>, own: Pairs<'_>) -> (String, Option<String>, usize) {
        let mut labels = map(&[image, own].concat());
        let claimed = Claimed::take(&mut labels, Ok(&map(image)));
        assert!(!labels.contains_key(ALLOW) && !labels.contains_key(IDENTITY));
        let access = claimed.access("C");
        (access.identity, access.allow, claimed.errors().len())
    }

    #[test]
    fn identity_comes_from_the_engine_or_the_user_and_never_from_the_image() {
        let committed = [BUILT, &[(HASHES[0], "1")]].concat();
        let task: Pairs<'_> = &[(SWARM_TASK, "t"), (SWARM_SERVICE, "shop_db")];
        let stacked = [task, &[(STACK, "shop")]].concat();
        for (image, own, identity, errors) in [
            (&[][..], &[][..], "/c", 0),
            (&[], BUILT, "shop/web", 0),
            (BUILT, &[], "/c", 0),
            (BUILT, &[(PROJECT, "blog")], "/c", 0),
            (BUILT, &[(HASHES[0], "1")], "shop/web", 0),
            (&committed, &[], "/c", 0),
            (&committed, &[(HASHES[0], "2")], "shop/web", 0),
            (&[], &stacked, "shop/db", 0),
            (&stacked, &[], "/c", 0),
            (&[(STACK, "shop")], task, "/shop_db", 0),
            (&[], &[(IDENTITY, "'Shop/Backup'")], "shop/backup", 0),
            (BUILT, &[(IDENTITY, "shop/backup")], "shop/backup", 0),
            (&[(IDENTITY, "shop/backup")], &[], "/c", 1),
            (&[], &[(IDENTITY, "host")], "/c", 1),
            (&[], &[(IDENTITY, "shop/*")], "/c", 1),
            (&[], &[BUILT[0], BUILT[1], (IDENTITY, "a/b")], "a/b", 0),
            (&[], &[BUILT[0], BUILT[1], (IDENTITY, "a")], "shop/web", 1),
            (&[(IDENTITY, "a/b")], BUILT, "shop/web", 1),
            (
                &[],
                &[&stacked[..], &[(IDENTITY, "a/b")]].concat(),
                "a/b",
                0,
            ),
            (&[(IDENTITY, "a/b")], &stacked, "shop/db", 1),
        ] {
            assert_eq!(
                read(image, own),
                (identity.to_owned(), None, errors),
                "{image:?} {own:?}"
            );
        }
    }

    #[test]
    fn label_that_turns_clients_away_needs_isolation_and_its_exact_key() {
        let none: Pairs<'_> = &[(ALLOW, "none")];
        // True if the label is ignored without isolation, and with it.
        for (image, own, expected) in [
            (&[][..], &[(IDENTITY, "a/b")][..], [false, false]),
            (&[], none, [true, false]),
            (&[], &[(ALLOW, "all:80")], [true, false]),
            (&[], &[(ALLOW, "all but web")], [true, false]),
            (&[], &[(ALLOW, "")], [true, false]),
            (&[], &[(ALLOW, "'web,*'")], [false, false]),
            (none, &[], [true, false]),
            (none, &[(ALLOW, "")], [false, false]),
            (&[], &[("networkdb.alow", "web")], [true, true]),
            (&[], &[("NetworkDB.Allow", "web")], [true, true]),
            (&[], &[("networkdb_allow", "web")], [true, true]),
            (&[], &[("networkdb.allow.db", "web")], [true, true]),
            (&[], &[("networkdb.deny", "web"), none[0]], [true, true]),
            (&[("networkdb.alow", "web")], &[], [false, false]),
            (&[], &[("network.allow", "web")], [false, false]),
            (&[], &[("networkdb.services", "web")], [false, false]),
        ] {
            let claimed = Claimed::take(&mut map(&[image, own].concat()), Ok(&map(image)));
            let is_ignored = [false, true].map(|it| claimed.ignored(it).is_some());
            assert_eq!(is_ignored, expected, "{image:?} {own:?}");
        }
    }

    #[test]
    fn label_of_an_image_admits_nothing() {
        let all: Pairs<'_> = &[(ALLOW, "all")];
        for (image, own, allow, errors) in [
            (all, &[][..], Some("none"), 1),
            (all, &[(ALLOW, "web")], Some("web"), 0),
            (all, &[(ALLOW, "")], None, 0),
            (&[], &[(ALLOW, "")], Some(""), 1),
        ] {
            let (_, found, count) = read(image, own);
            assert_eq!((found.as_deref(), count), (allow, errors), "{own:?}");
        }
        let mut labels =
            Labels::from([ALLOW, PROJECT, SERVICE].map(|it| (it.to_owned(), "all".to_owned())));
        let unknown = Claimed::take(&mut labels, Err("it was removed"));
        assert_eq!(unknown.access("c"), Access::new("/c", Some("none")));
        assert_eq!(unknown.errors().len(), 1);
    }
}
