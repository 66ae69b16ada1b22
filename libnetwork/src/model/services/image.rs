//! Finds the labels that a container has inherited from its image. Does no I/O.
//!
//! Engines merge the labels of the image into those of the container. A label with the same value as in the image is
//! therefore taken to come from the image.
//!
//! Tests: `security/commands.bats`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::LABEL_PREFIX;
use super::access::OF_ENGINES;
use crate::fault::{Coded, codes};

/// Label with the name of the swarm service that a container is a task of.
pub const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
/// Label with the id of a swarm task. Swarm gives each task a new id.
pub(super) const SWARM_TASK: &str = "com.docker.swarm.task.id";

/// Limit on the labels that a finding names.
const NAMED_MAX: usize = 8;

type Labels = BTreeMap<String, String>;

/// Selects how a host treats the labels of images.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ImageLabels {
    /// The labels of an image count like the labels of the container.
    Applied,
    /// The labels of an image have no effect.
    Ignored,
    /// They count only for the containers that were created before this Unix time.
    AppliedBefore(Duration),
}

/// The service labels that a container has inherited from its image.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Inherited {
    image: String,
    labels: String,
    is_ignored: bool,
    /// The reason, if any, why the labels of the image are unknown. In that case all labels of the container are
    /// ignored.
    error: Option<String>,
}

impl ImageLabels {
    /// Returns the setting for a container that was created at a Unix time, if that is known.
    #[must_use]
    pub fn for_container(self, created: Option<Duration>) -> Self {
        match self {
            Self::AppliedBefore(end) if created.is_some_and(|it| it < end) => Self::Applied,
            Self::Applied => Self::Applied,
            Self::AppliedBefore(_) | Self::Ignored => Self::Ignored,
        }
    }

    /// Returns true if the labels of a container's image are needed, either by [`ImageLabels::apply`] or to determine
    /// the container's identity in isolated networks.
    #[must_use]
    pub fn needs_image(self, labels: &Labels) -> bool {
        let counts =
            |key: &String| key.starts_with(LABEL_PREFIX) || OF_ENGINES.contains(&key.as_str());
        labels.keys().any(counts) || self != Self::Applied && labels.contains_key(SWARM_SERVICE)
    }

    /// Returns true if this label of an image is read by [`ImageLabels::apply`], or to determine a container's
    /// identity.
    #[must_use]
    pub fn matters(key: &str) -> bool {
        key.starts_with(LABEL_PREFIX) || key == SWARM_SERVICE || OF_ENGINES.contains(&key)
    }

    /// Removes the labels of a container that have no effect: ignored image labels, and image labels that the container
    /// overrides with an empty value.
    pub fn apply(
        self,
        labels: &mut Labels,
        image: &str,
        of_image: Result<&Labels, &str>,
    ) -> Option<Inherited> {
        let is_ignored = self != Self::Applied;
        let is_own = |key: &str| {
            labels
                .get(key)
                .is_some_and(|it| of_image.is_ok_and(|all| all.get(key) != Some(it)))
        };
        let is_task = is_own(SWARM_TASK) || of_image.is_err();
        let counts = |key: &str| key.starts_with(LABEL_PREFIX) || key == SWARM_SERVICE && !is_task;
        let inherited = labels
            .iter()
            .filter(|(key, it)| counts(key) && !it.is_empty() && !is_own(key));
        let inherited: Labels = inherited
            .map(|(key, it)| (key.clone(), it.clone()))
            .collect();
        labels.retain(|key, value| {
            let is_overridden =
                value.is_empty() && counts(key) && of_image.is_ok_and(|all| all.contains_key(key));
            !(is_overridden || is_ignored && inherited.contains_key(key))
        });
        let mut named = Vec::from_iter(&inherited);
        named.sort_by_key(|(key, _)| !key.ends_with("publish"));
        let named = named
            .iter()
            .take(NAMED_MAX)
            .map(|(key, it)| format!("{key:.80}={it:.200}"));
        (!inherited.is_empty() && (is_ignored || of_image.is_ok())).then(|| Inherited {
            image: format!("{image:.200}"),
            labels: named.collect::<Vec<_>>().join(" "),
            error: of_image.err().map(str::to_owned),
            is_ignored,
        })
    }
}

impl Inherited {
    /// Returns the finding or the note for a container.
    pub(crate) fn cause(&self, container: &str) -> Coded {
        let Self { image, labels, .. } = self;
        match (&self.error, self.is_ignored) {
            (Some(error), _) => codes::image_labels_unknown(container, image, error),
            (None, true) => codes::image_labels_ignored(container, image, labels),
            (None, false) => codes::image_labels_applied(container, image, labels),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
        pairs
            .map(|(key, it)| {
                (
                    key.replace('@', LABEL_PREFIX)
                        .replace('%', "com.docker.swarm."),
                    it.to_owned(),
                )
            })
            .collect()
    }

    #[test]
    fn only_labels_of_the_container_count_unless_images_are_trusted() {
        use ImageLabels::{Applied, Ignored};
        let image = "@service=shop @publish=443:80 a=b";
        let task = "%service.name=shop %task.id=1";
        for (mode, of_image, given, left, code) in [
            (Applied, Ok(image), "", image, Some("image-labels-applied")),
            (Ignored, Ok(image), "", "a=b", Some("image-labels-ignored")),
            (
                Ignored,
                Ok(image),
                "@service=web",
                "@service=web a=b",
                Some("image-labels-ignored"),
            ),
            (
                Ignored,
                Ok(image),
                "@service=web @publish=",
                "@service=web a=b",
                None,
            ),
            (Applied, Ok(image), "@service= @publish=", "a=b", None),
            (Ignored, Ok(""), image, image, None),
            (
                Ignored,
                Ok(task),
                "",
                "%task.id=1",
                Some("image-labels-ignored"),
            ),
            (
                Ignored,
                Ok(task),
                "%task.id=2",
                "%service.name=shop %task.id=2",
                None,
            ),
            (
                Ignored,
                Err("gone"),
                image,
                "a=b",
                Some("image-labels-unknown"),
            ),
            (Applied, Err("gone"), image, image, None),
        ] {
            let of_image = of_image.map(labels);
            let mut merged = of_image.clone().unwrap_or_default();
            merged.extend(labels(given));
            let found = mode.apply(&mut merged, "box", of_image.as_ref().map_err(|it| *it));
            let found = found.map(|it| it.cause("c").code.name());
            assert_eq!(
                (merged, found.as_deref()),
                (labels(left), code),
                "{mode:?} {of_image:?} {given}"
            );
        }
    }
}
