//! Builds the remedy of a failed step.

use base::quote::{one_line, shell_word};
use libnetwork::engine::Rights;
use libnetwork::fault::remedy::{HERE, Step};
use libnetwork::fault::shown;

use crate::api::RemedyStep;
use crate::api::cluster::ClusterContainer;
use crate::findings::Located;

/// The steps of a remedy. A text converts into a step without a command.
#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Remedy(pub(in crate::check) Vec<RemedyStep>);

impl<T: AsRef<str>> From<T> for Remedy {
    fn from(action: T) -> Self {
        Self::default().tell(action.as_ref())
    }
}

impl Remedy {
    /// Adds a step without a command.
    pub(in crate::check) fn tell(mut self, action: &str) -> Self {
        self.0.push(RemedyStep::from(Step {
            action: one_line(action),
            ..Step::default()
        }));
        self
    }

    /// Adds a command. The situation can be empty.
    pub(in crate::check) fn run(mut self, situation: &str, command: &str) -> Self {
        self.0.push(RemedyStep::from(Step {
            situation: one_line(situation),
            command: one_line(command),
            ..Step::default()
        }));
        self
    }

    /// Names the host of the last step.
    pub(in crate::check) fn on(mut self, host: &str) -> Self {
        let last = self.0.pop().map(|it| it.on(shown(host)));
        self.0.extend(last);
        self
    }
}

/// Returns a remedy that is only a command.
pub(in crate::check) fn run(command: &str) -> Remedy {
    Remedy::default().run("", command)
}

/// Returns the remedy of a finding that `host` reports.
pub(super) fn of_finding(found: &Located, host: &str) -> Remedy {
    let steps = found
        .steps
        .iter()
        .cloned()
        .map(|step| match step.host.as_str() {
            "" | HERE => step.on(shown(host)),
            _ => step,
        });
    Remedy(steps.collect())
}

/// Returns `advice`, followed by the engine's command with `arguments` if Docker or Podman runs the container.
pub(in crate::check) fn by_engine(
    container: &ClusterContainer,
    host: &str,
    advice: &str,
    arguments: &str,
) -> Remedy {
    let engine = match container.engine.as_deref() {
        Some(engine @ ("docker" | "podman")) => engine.to_owned(),
        other => match other.and_then(Rights::user_of) {
            Some(user) => format!("sudo -iu {} podman", shell_word(user)),
            None => return advice.into(),
        },
    };
    Remedy::from(advice)
        .run("", &format!("{engine} {arguments}"))
        .on(host)
}
