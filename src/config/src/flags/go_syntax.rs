//! Adapts clap to the syntax and error messages of Go's `flag` package, which nats-server uses.
//!
//! `-p 1`, `--p 1`, `-p=1` and `--p=1` are equivalent, and short flags do not combine: `-js` is one
//! flag. A switch takes a value only after `=`, and parsing stops at the first positional argument.

use std::any::TypeId;
use std::error::Error as _;

use clap::{Arg, ArgAction, ArgMatches, Command};
use ringmesh_base::duration::quote;

use crate::ClientAuth;
use crate::redact::redact;

/// Parses `args`, which exclude the program name. Also returns the first positional argument.
///
/// # Errors
/// Go's message for the first invalid flag.
pub(super) fn parse(
    command: Command,
    args: &[String],
) -> Result<(ArgMatches, Option<&String>), String> {
    let mut command = command.no_binary_name(true).mut_args(with_go_values);
    let mut args = args.iter();
    let mut flags = Vec::new();
    let positional = loop {
        match args.next() {
            Some(arg) if arg == "--" => break args.next(),
            Some(arg) if arg.len() > 1 && arg.starts_with('-') => {
                flags.push(normalise(&mut command, arg, &mut args)?);
            }
            other => break other,
        }
    };
    let matches = command.try_get_matches_from(flags).map_err(|error| error.to_string())?;
    Ok((matches, positional))
}

pub(super) fn is_switch(arg: &Arg) -> bool {
    let parsed = arg.get_value_parser().type_id();
    parsed == TypeId::of::<bool>() || parsed == TypeId::of::<ClientAuth>()
}

/// Parses the value of `--tlsverify`, a switch with a third position.
pub(super) fn client_auth(text: &str) -> Result<ClientAuth, &'static str> {
    if text.eq_ignore_ascii_case("optional") {
        return Ok(ClientAuth::Optional);
    }
    go_bool(text).map(ClientAuth::from).map_err(|_| "use true, false or optional")
}

/// Makes a boolean or integer flag accept the values that Go accepts, such as `T` and `0x1f`.
fn with_go_values(arg: Arg) -> Arg {
    if arg.get_value_parser().type_id() == TypeId::of::<bool>() {
        // `normalise` passes every switch as `--name=value`, which needs `ArgAction::Set`. That
        // action has no implicit default. clap derives `SetTrue` for a field of type `bool`, which
        // needs "false" when its flag is absent. An `Option<bool>` must stay `None`.
        let default = matches!(arg.get_action(), ArgAction::SetTrue).then_some("false");
        arg.action(ArgAction::Set).value_parser(go_bool).default_value(default)
    } else if arg.get_value_parser().type_id() == TypeId::of::<i64>() {
        arg.value_parser(go_integer)
    } else {
        arg
    }
}

/// Rewrites one flag as `--name=value`. It is validated on its own, because Go's messages quote the
/// name as it was typed.
fn normalise<'a>(
    command: &mut Command,
    typed: &'a str,
    rest: &mut impl Iterator<Item = &'a String>,
) -> Result<String, String> {
    let name = typed.strip_prefix("--").unwrap_or_else(|| &typed[1..]);
    if name.starts_with(['-', '=']) {
        return Err(format!("bad flag syntax: {}", redact(typed)));
    }
    let (name, value) =
        name.split_once('=').map_or((name, None), |(name, value)| (name, Some(value)));
    let (arg, spelling) = find(command, name)
        .ok_or_else(|| format!("flag provided but not defined: -{}", redact(name)))?;
    let is_switch = is_switch(arg);
    let choices = arg.get_possible_values();
    let value = match value {
        Some(value) => value,
        None if is_switch => "true",
        None => rest.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?,
    };
    let flag = format!("{spelling}={value}");
    // A valid flag returns here. The rest of the function words the error as Go does.
    let Err(error) = command.try_get_matches_from_mut([&flag]) else { return Ok(flag) };
    let choices: Vec<_> = choices.iter().map(|choice| choice.get_name()).collect();
    let why = error
        .source()
        .map_or_else(|| format!("use {}", choices.join(", ")), |cause| cause.to_string());
    let value = &redact(value);
    Err(if is_switch {
        format!("invalid boolean value {} for -{name}: {why}", quote(value))
    } else {
        format!("invalid value {} for flag -{name}: {why}", quote(value))
    })
}

/// The flag with this short name, long name or alias, and how clap spells that name.
fn find<'a>(command: &'a Command, name: &str) -> Option<(&'a Arg, String)> {
    command.get_arguments().find_map(|arg| {
        if arg.get_short().is_some_and(|short| name.chars().eq([short])) {
            return Some((arg, format!("-{name}")));
        }
        let longs = arg.get_long_and_visible_aliases()?;
        longs.contains(&name).then(|| (arg, format!("--{name}")))
    })
}

fn go_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err("parse error"),
    }
}

/// An integer as Go reads it: also `0x1f`, `0o17`, `017`, `0b1`, and `1_000`.
fn go_integer(text: &str) -> Result<i64, &'static str> {
    let (sign, digits) = match text.strip_prefix(['-', '+']) {
        Some(digits) => (if text.starts_with('-') { "-" } else { "" }, digits),
        None => ("", text),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, digits) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        _ if lower.len() > 1 && lower.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    // An underscore may also follow the radix prefix, as in `0x_1f`.
    let digits = if radix == 10 { digits } else { digits.strip_prefix('_').unwrap_or(digits) };
    let bare = digits.replace('_', "");
    if bare.is_empty() || bare.starts_with(['-', '+']) || (bare != digits && !evenly_spaced(digits))
    {
        return Err("parse error");
    }
    i64::from_str_radix(&format!("{sign}{bare}"), radix).map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
            "value out of range"
        }
        _ => "parse error",
    })
}

/// Whether underscores appear only between digits.
fn evenly_spaced(digits: &str) -> bool {
    !digits.starts_with('_') && !digits.ends_with('_') && !digits.contains("__")
}
