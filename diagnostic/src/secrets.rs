//! Refuses a join token or an invitation that a user gives by mistake as a name or an address. The checks cover both
//! inputs: the command line and HTTP requests.

use std::ffi::OsString;

use base::secret::{HIDDEN, SECRET_REFUSED, has_secret, hide_secrets};
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command};
use hyper::Uri;

use crate::params::{decode_part, decode_path};

/// Returns an error if an argument contains a secret. No error message shows the secret, because the secret is replaced
/// by [`HIDDEN`] before parsing.
///
/// `allowed` lists the arguments that may contain a secret, each named by its subcommands followed by its argument id.
/// For example, `invite revoke invitations` is the argument `invitations` of the command `invite revoke`.
#[doc(hidden)]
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

/// Returns true if a request contains a secret. Keys and values of entries are not checked, because they are user data.
pub(crate) fn is_in_request(uri: &Uri, body: &[u8]) -> bool {
    let has = |bytes: &[u8]| has_secret(&String::from_utf8_lossy(bytes));
    let in_parameters = |text: &[u8]| {
        let mut pairs = text.split(|it| *it == b'&').filter_map(decode_part);
        pairs.any(|(name, value)| {
            !matches!(&name[..], b"key" | b"value") && (has(&name) || has(&value))
        })
    };
    let path = uri.path();
    let query = uri.query().unwrap_or_default().as_bytes();
    let in_path = |path: &str| decode_path(path).is_some_and(|it| has(&it));
    match path.strip_prefix("/v1/networks/") {
        // Check the path only up to the table name. The rest of the request has keys and values, which are user data.
        Some(rest) if rest.split('/').nth(1) == Some("tables") => {
            rest.split('/').take(3).any(in_path)
        }
        _ if path.starts_with("/v1/") => in_path(path) || in_parameters(query) || has(body),
        _ => in_path(path) || in_parameters(query) || in_parameters(body),
    }
}
