//! Finds the labels that a container has from its image.
//!
//! They are stored, because the image store of containerd drops an image that is built again, also while containers use it.

use std::collections::{BTreeMap, BTreeSet};

use bollard::errors::Error;
use bollard::models::ContainerInspectResponse;
use libnetwork::services::image::{ImageLabels, Inherited};
use networkdb::{Key, Table};
use tracing::warn;

type Labels = BTreeMap<String, String>;

/// The images of a daemon.
#[derive(Debug)]
pub(super) struct Images {
    api: bollard::Docker,
    setting: ImageLabels,
    /// The labels that matter, by the id of their image, which is a hash of them.
    known: Table<Labels>,
}

impl Images {
    pub(super) fn new(api: bollard::Docker, setting: ImageLabels, known: Table<Labels>) -> Self {
        Self {
            api,
            setting,
            known,
        }
    }

    /// Removes the labels that have no effect from the description of a container. Returns those that it has from its image.
    pub(super) async fn separate(
        &self,
        found: &mut ContainerInspectResponse,
    ) -> Result<Option<Inherited>, Error> {
        let config = found.config.get_or_insert_default();
        let mut labels: Labels = config.labels.clone().into_iter().flatten().collect();
        if !self.setting.needs_image(&labels) {
            return Ok(None);
        }
        let of_image = match self
            .labels(found.image.as_deref().unwrap_or_default())
            .await
        {
            Ok(labels) => Ok(labels),
            Err(Error::DockerResponseServerError { message, .. }) => Err(message),
            // The container is inspected again.
            Err(error) => return Err(error),
        };
        let image = config.image.as_deref().unwrap_or_default();
        let inherited = self.setting.apply(
            &mut labels,
            image,
            of_image.as_ref().map_err(String::as_str),
        );
        config.labels = Some(labels.into_iter().collect());
        Ok(inherited)
    }

    /// Returns the ids of the images whose labels are stored.
    pub(super) fn stored(&self) -> BTreeSet<Key> {
        self.known.iter().map(|it| it.key).collect()
    }

    /// Forgets the labels of images that no container uses.
    pub(super) async fn forget(&self, unused: BTreeSet<Key>) {
        for id in unused {
            // The next list of the containers repeats it.
            drop(self.known.delete(id.as_str()).await);
        }
    }

    async fn labels(&self, id: &str) -> Result<Labels, Error> {
        if let Ok(Some(stored)) = self.known.get(id) {
            return Ok(stored.value);
        }
        let config = self.api.inspect_image(id).await?.config;
        let labels = config.and_then(|it| it.labels).into_iter().flatten();
        let labels: Labels = labels
            .filter(|(key, _)| ImageLabels::matters(key))
            .collect();
        if let Err(error) = self.known.put(id, &labels).await {
            warn!(image = id, %error, "cannot store the labels of an image");
        }
        Ok(labels)
    }
}
