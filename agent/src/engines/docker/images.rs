//! Finds the labels that a container has from its image.

use std::collections::BTreeMap;

use bollard::errors::Error;
use bollard::models::ContainerInspectResponse;
use libnetwork::services::image::{ImageLabels, Inherited};
use parking_lot::Mutex;

/// Number of images whose labels are remembered.
const KNOWN_MAX: usize = 1_024;

type Labels = BTreeMap<String, String>;

/// The images of a daemon.
#[derive(Debug)]
pub(super) struct Images {
    api: bollard::Docker,
    setting: ImageLabels,
    /// Labels by the id of their image, which is a hash of them.
    known: Mutex<BTreeMap<String, Labels>>,
}

impl Images {
    pub(super) fn new(api: bollard::Docker, setting: ImageLabels) -> Self {
        Self {
            api,
            setting,
            known: Mutex::default(),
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

    async fn labels(&self, id: &str) -> Result<Labels, Error> {
        if let Some(labels) = self.known.lock().get(id) {
            return Ok(labels.clone());
        }
        let config = self.api.inspect_image(id).await?.config;
        let labels: Labels = config
            .and_then(|it| it.labels)
            .into_iter()
            .flatten()
            .collect();
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(id.to_owned(), labels.clone());
        Ok(labels)
    }
}
