//! Refuses a join token or an invitation that a command line gives by mistake as a name or an address.

use std::ffi::OsString;

use base::secret::{HIDDEN, SECRET_REFUSED, has_secret, hide_secrets};
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command};

/// Returns an error if an argument contains a secret. No error message shows the secret, because the secret is replaced
/// by [`HIDDEN`] before parsing.
///
/// `allowed` lists the arguments that may contain a secret, each named by its subcommands followed by its argument id.
/// For example, `invite revoke invitations` is the argument `invitations` of the command `invite revoke`.
pub fn refuse_secrets(
    command: &Command,
    args: &[OsString],
    allowed: &[&str],
) -> Result<(), clap::Error> {
    if !args.iter().any(|it| has_secret(&it.to_string_lossy())) {
        return Ok(());
    }
    let hidden = args
        .iter()
        .map(|it| hide_secrets(&it.to_string_lossy()).into_owned());
    let mut command = command.clone();
    let place = match command.try_get_matches_from_mut(hidden) {
        Ok(matches) => find(&command, &matches, "", allowed),
        Err(error) if !error.to_string().contains(HIDDEN) => return Err(error),
        Err(error) => {
            let name = error.get(ContextKind::InvalidArg).map(ToString::to_string);
            Some(
                name.filter(|it| !it.contains(HIDDEN))
                    .unwrap_or_else(|| "an argument".to_owned()),
            )
        }
    };
    place.map_or(Ok(()), |place| {
        Err(clap::Error::raw(
            ErrorKind::ValueValidation,
            format!("{place} {SECRET_REFUSED}\n"),
        ))
    })
}

/// Returns the name of the first argument that contains [`HIDDEN`] and is not in `allowed`.
fn find(command: &Command, matches: &ArgMatches, path: &str, allowed: &[&str]) -> Option<String> {
    let found = command.get_arguments().find(|arg| {
        let id = arg.get_id().as_str();
        let mut values = matches.get_raw(id).into_iter().flatten();
        values.any(|it| it.to_string_lossy().contains(HIDDEN))
            && !allowed.contains(&&*format!("{path}{id}"))
    });
    found.map(ToString::to_string).or_else(|| {
        let (name, matches) = matches.subcommand()?;
        find(
            command.find_subcommand(name)?,
            matches,
            &format!("{path}{name} "),
            allowed,
        )
    })
}
