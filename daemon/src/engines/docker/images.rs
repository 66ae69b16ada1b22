//! Finds the labels that a container has inherited from its image.
//!
//! The labels of images are stored, because containerd's image store drops the old image after a rebuild, even while
//! containers use the old image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bollard::errors::Error;
use libnetwork::model::services::access::Claimed;
use libnetwork::model::services::image::{ImageLabels, Inherited};
use networkdb::{Key, Table};
use tracing::warn;

type Labels = BTreeMap<String, String>;

/// Key that marks a stored label set as including the Compose labels. Release 0.1.4 stored no Compose labels.
const COMPLETE: &str = "complete";

/// The images of a daemon.
#[derive(Debug)]
pub(super) struct Images {
    pub(super) api: bollard::Docker,
    pub(super) setting: ImageLabels,
    /// The relevant labels of each image, by image id. The id is a hash that covers the labels, so entries stay valid.
    pub(super) known: Table<Labels>,
}

impl Images {
    /// Removes the labels that have no effect from a container's `labels`. `id` and `name` identify the container's
    /// image. Returns the container's access to isolated networks, and the labels that it inherits from the image.
    pub(super) async fn separate(
        &self,
        labels: &mut Labels,
        (id, name): (&str, &str),
        created: Option<Duration>,
    ) -> Result<(Claimed, Option<Inherited>), Error> {
        if !self.setting.needs_image(labels) {
            return Ok((Claimed::take(labels, Ok(&Labels::new())), None));
        }
        let of_image = match self.labels(id).await {
            Ok(labels) => Ok(labels),
            Err(Error::DockerResponseServerError { message, .. }) => Err(message),
            // After any other error, the caller inspects the container again.
            Err(error) => return Err(error),
        };
        let of_image = of_image.as_ref().map_err(String::as_str);
        Ok((
            Claimed::take(labels, of_image),
            self.setting
                .for_container(created)
                .apply(labels, name, of_image),
        ))
    }

    /// Returns the ids of the images whose labels are stored.
    pub(super) fn stored(&self) -> BTreeSet<Key> {
        self.known.iter().map(|it| it.key).collect()
    }

    /// Forgets the labels of images that no container uses.
    pub(super) async fn forget(&self, unused: BTreeSet<Key>) {
        for id in unused {
            // A failed deletion is retried when the containers are next listed.
            drop(self.known.delete(id.as_str()).await);
        }
    }

    async fn labels(&self, id: &str) -> Result<Labels, Error> {
        let stored = self.known.get(id).ok().flatten().map(|it| it.value);
        let config = match stored {
            Some(stored) if stored.contains_key(COMPLETE) => return Ok(stored),
            stored => match (self.api.inspect_image(id).await, stored) {
                (Err(Error::DockerResponseServerError { .. }), Some(stored)) => return Ok(stored),
                (found, _) => found?.config,
            },
        };
        let labels = config.and_then(|it| it.labels).into_iter().flatten();
        let labels: Labels = labels
            .filter(|(key, _)| ImageLabels::matters(key))
            .chain([(COMPLETE.to_owned(), String::new())])
            .collect();
        if let Err(error) = self.known.put(id, &labels).await {
            warn!(image = id, %error, "cannot store the labels of an image");
        }
        Ok(labels)
    }
}
