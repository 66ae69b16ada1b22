//! Runs `networkdb up` with root's rights, and passes its token without showing it in `ps` or in the log of sudo.

use std::convert::Infallible;
use std::env;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base::input::decode_lossy;
use daemon::process::print_error;
use rustix::process::geteuid;

use super::token::{Pass, TokenError};
use crate::commands::args::{Form, UpArgs};
use crate::commands::root::sudo;

/// Limit on the input from which a token is read, in bytes.
const INPUT_MAX: u64 = 16 * 1_024;

const UNREADABLE: &str = "cannot read the token from standard input";

const NO_SUDO: &str = "this changes the network of the host, so run it as root; cannot run sudo";

/// Returns the token or invitation that the arguments give, or `None` if they give none.
///
/// The function returns only in a root process, and only if the token, if any, came from stdin. In all other cases it
/// replaces this process by a root process, and passes the token on stdin, where `ps` does not show it.
pub(super) fn pass(args: &UpArgs) -> Result<Option<Pass>> {
    let (token, is_input) = match args.join.as_deref() {
        None if geteuid().is_root() => return Ok(None),
        None => return Err(sudo()?.args(env::args_os().skip(1)).exec()).context(NO_SUDO),
        Some("-") => (read(args.form)?, true),
        Some(text) => (parse(text, args.form)?, false),
    };
    if is_input && geteuid().is_root() {
        return Ok(Some(token));
    }
    let logged = env::var("SUDO_COMMAND").unwrap_or_default();
    if let Ok(logged) = logged.parse() {
        print_error(match logged {
            Pass::Token(_) => {
                "sudo has written the token, which has the gossip key, to its log. Without `sudo` this command calls sudo itself, and hides the token"
            }
            Pass::Invitation(_) => {
                "sudo has written the invitation to its log, so revoke it if it has uses left. Without `sudo` this command calls sudo itself"
            }
        });
    }
    match run_again(&token, args)? {}
}

/// Parses a token or an invitation. For `join`, the error advises a new invitation instead of `networkdb token`.
fn parse(text: &str, form: Form) -> Result<Pass, TokenError> {
    text.parse().map_err(|error| match (error, form) {
        (TokenError::Incomplete, Form::Join) => TokenError::IncompleteInvitation,
        (error, _) => error,
    })
}

fn run_again(token: &Pass, args: &UpArgs) -> Result<Infallible> {
    let (input, mut output) = io::pipe()?;
    output.write_all(token.to_string().as_bytes())?;
    drop(output);
    let (mut again, failure);
    if geteuid().is_root() {
        again = Command::new("/proc/self/exe");
        again.arg0("networkdb");
        failure = "cannot run this program again";
    } else {
        again = sudo()?;
        failure = NO_SUDO;
    }
    match args.form {
        Form::Join => again.args(["join", "-"]),
        Form::Up | Form::Init => again.args(["up", "--join", "-"]),
    };
    again.args(args.flags.words());
    Err(again.stdin(input).exec()).context(failure)
}

/// Reads a token from standard input. At a terminal, does not wait for the end of the input.
fn read(form: Form) -> Result<Pass> {
    let is_terminal = io::stdin().is_terminal();
    if is_terminal {
        print_error("paste the token or the invitation, and press Enter");
    }
    let mut input = io::stdin().lock().take(INPUT_MAX);
    let mut bytes = Vec::new();
    loop {
        let read = input.read_until(b'\n', &mut bytes).context(UNREADABLE)?;
        ensure!(
            input.limit() > 0,
            "the input is longer than 16 KiB, so it is not a token"
        );
        let token = parse(&decode_lossy(&bytes).context(UNREADABLE)?, form);
        // At a terminal, an incomplete token may continue on the next line, so keep reading until the token is complete
        // or a line is empty.
        if read == 0 || (is_terminal && (token.is_ok() || read == 1)) {
            return Ok(token?);
        }
    }
}
