//! Remedies for faults. A remedy is a list of steps, beginning with the step that most likely helps. Each step has a
//! situation, a host and at most one command.
//!
//! A step can depend on an argument, so that it suits the cluster. `cargo xtask tidy` requires a test that follows each
//! command, or a reason in `testkit/integration/remedies/unfollowed.txt`.

/// Value of [`Step::host`] for a step that can be performed on any member of the cluster.
pub const ANY: &str = "any host";

/// Value of [`Step::host`] for a step on the faulty host, if the previous step was on another host.
pub const HERE: &str = "this host";

/// Value of [`Step::situation`] for a step that continues the previous step.
pub const THEN: &str = "then";

/// A step of a remedy. Any part can be empty. In a [`Code`](super::Code), `{parameter}` stands for an argument.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Step<T> {
    /// The case or the purpose of the step, such as `if this lasts`.
    pub situation: T,
    /// The host on which the step is performed. Empty for the host with the fault.
    pub host: T,
    /// The instruction in words. It comes before the command, if there is a command.
    pub action: T,
    /// A shell command, to be run as root.
    pub command: T,
    /// The step applies only if this parameter is set (true) or unset (false). An empty or false argument is unset.
    pub condition: Option<(&'static str, bool)>,
}

/// A step of a code.
pub type Advice = Step<&'static str>;

/// Returns a step that has only words.
#[must_use]
pub const fn tell(action: &'static str) -> Advice {
    Step {
        situation: "",
        host: "",
        command: "",
        condition: None,
        action,
    }
}

/// Returns a step that has only a command.
#[must_use]
pub const fn run(command: &'static str) -> Advice {
    tell("").run(command)
}

impl Advice {
    /// Sets the command.
    #[must_use]
    pub const fn run(self, command: &'static str) -> Self {
        Self { command, ..self }
    }

    /// Sets the situation.
    #[must_use]
    pub const fn when(self, situation: &'static str) -> Self {
        Self { situation, ..self }
    }

    /// Sets the host.
    #[must_use]
    pub const fn on(self, host: &'static str) -> Self {
        Self { host, ..self }
    }

    /// Leaves the step out unless an argument is set.
    #[must_use]
    pub const fn only(self, parameter: &'static str) -> Self {
        let condition = Some((parameter, true));
        Self { condition, ..self }
    }

    /// Leaves the step out if an argument is set.
    #[must_use]
    pub const fn unless(self, parameter: &'static str) -> Self {
        let condition = Some((parameter, false));
        Self { condition, ..self }
    }
}

impl<T: AsRef<str>> Step<T> {
    /// Returns all that precedes the command, such as `if this lasts, on "host2" run`.
    pub fn words(&self) -> String {
        let [situation, host, action, command] =
            [&self.situation, &self.host, &self.action, &self.command].map(AsRef::as_ref);
        let mut words = match situation {
            "" => String::new(),
            THEN => format!("{THEN} "),
            _ => format!("{situation}, "),
        };
        if !["", ANY].contains(&host) {
            let comma = if action.is_empty() { "" } else { "," };
            words += &format!("on {host}{comma} ");
        }
        words += action;
        words += match (action.is_empty(), command.is_empty()) {
            (_, true) => "",
            (true, false) => "run",
            (false, false) => ", then run",
        };
        words
    }
}

/// Writes steps in one line. The command of the last step follows `run: `, and other commands are in backquotes.
pub fn in_one_line(steps: &[Step<String>]) -> String {
    let parts = (1..).zip(steps).map(|(number, step)| {
        let words = step.words();
        let command = &step.command;
        match command.is_empty() {
            true => words,
            false if number == steps.len() => format!("{words}: {command}"),
            false => format!("{words} `{command}`"),
        }
    });
    Vec::from_iter(parts).join("; ")
}
