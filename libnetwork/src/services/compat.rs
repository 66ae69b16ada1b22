//! The options and methods of [`ServiceDefinition`]. Each method delegates to [`ServiceSpec`].

use networkdb::Key;
use overlay_sync::service::Scheduler;

use super::{Check, PortRule, Selection, ServiceConflict, ServiceDefinition, ServiceSpec};
use crate::definitions::DefinitionError;

/// The settings of a service that are no fields of [`ServiceDefinition`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// Decides whether a container gets requests.
    pub check: Option<Check>,
    /// True if the labels of a container have defined the service. Such a service is removed with its last container.
    pub is_from_labels: bool,
    /// Further published ports.
    pub port_rules: Vec<PortRule>,
    /// Selects the container for each connection. The default is round robin.
    pub scheduler: Option<Scheduler>,
    /// If true, only the nearest containers get connections, in turn. A `scheduler` takes precedence over this flag.
    pub is_near: bool,
}

impl From<ServiceSpec> for ServiceOptions {
    fn from(service: ServiceSpec) -> Self {
        let (scheduler, is_near) = service.scheduler.map(Selection::split).unwrap_or_default();
        Self {
            check: service.check,
            is_from_labels: service.is_from_labels,
            port_rules: service.ports.rules,
            scheduler,
            is_near,
        }
    }
}

impl ServiceOptions {
    /// Gives a service these options.
    pub(crate) fn apply(self, service: &mut ServiceSpec) {
        let scheduler = self.scheduler.and_then(|it| it.name().parse().ok());
        service.scheduler = scheduler.or(self.is_near.then_some(Selection::Near));
        service.check = self.check;
        service.is_from_labels = self.is_from_labels;
        service.ports.rules = self.port_rules;
    }
}

impl ServiceDefinition {
    /// Returns the current form of this service.
    #[doc(hidden)]
    #[must_use]
    pub fn spec(&self) -> ServiceSpec {
        self.clone().into()
    }

    /// Decodes the record of a service. Any host may write anything into the table, so all fields are checked.
    pub fn decode(key: &Key, value: &[u8]) -> Result<Self, DefinitionError> {
        ServiceSpec::decode(key, value).map(Self::from)
    }

    /// Encodes the value of the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.spec().encode()
    }

    /// Returns the key of the record, `NETWORK/NAME`.
    #[must_use]
    pub fn key(&self) -> String {
        self.spec().key()
    }

    /// Returns the service's options. A kind of check that only a later version knows is ignored.
    #[must_use]
    pub fn options(&self) -> ServiceOptions {
        self.spec().into()
    }

    /// Returns the conflict that prevents the creation of this service. Returns `None` if there is no conflict, or if
    /// the service exists already. Before a host creates a service, it asks all live hosts to make this check.
    pub fn conflict<'a>(
        &self,
        services: impl IntoIterator<Item = &'a Self>,
    ) -> Option<ServiceConflict> {
        let services = Vec::from_iter(services.into_iter().map(Self::spec));
        self.spec().conflict(&services)
    }
}
