//! Parses command lines like etcd's tools, which use the Go packages cobra and pflag.
//!
//! Invariants:
//! - Flags can be at any position, commands can be abbreviated if they remain unambiguous, and errors are printed with
//!   the usage.
//! - Flag values are validated here, so commands never see invalid ones.

mod help;

pub(crate) use help::global_flags;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::gotext;

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bool,
    Text,
    /// A comma-separated list.
    List,
    Int,
    Uint,
    Duration,
}

#[derive(Debug)]
pub(crate) struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    pub kind: Kind,
    /// In command line syntax.
    pub default: &'static str,
    pub help: &'static str,
    /// Whether the flag is omitted from help.
    pub hidden: bool,
    pub required: bool,
}

impl Flag {
    pub const fn new(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
        Flag {
            name,
            short: None,
            kind,
            default,
            help,
            hidden: false,
            required: false,
        }
    }

    pub const fn bool(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Bool, "false", help)
    }

    pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Text, default, help)
    }

    pub const fn int(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Int, "0", help)
    }

    pub const fn short(mut self, short: char) -> Flag {
        self.short = Some(short);
        self
    }

    pub const fn hidden(mut self) -> Flag {
        self.hidden = true;
        self
    }

    pub const fn required(mut self) -> Flag {
        self.required = true;
        self
    }

    fn check(&self, value: &str) -> Result<(), gotext::SyntaxError> {
        match self.kind {
            Kind::Bool => gotext::parse_bool(value).map(drop),
            Kind::Int => gotext::parse_int(value, 0).map(drop),
            Kind::Uint => gotext::parse_uint(value, 0).map(drop),
            Kind::Duration => gotext::parse_duration(value).map(drop),
            Kind::Text | Kind::List => Ok(()),
        }
    }
}

/// The number and values of positional arguments. Most commands check them themselves.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Arguments {
    Any,
    Exactly(usize),
    OneOf(&'static [&'static str]),
}

#[derive(Debug)]
pub(crate) struct Command {
    /// The usage line, which starts with the name.
    pub usage: &'static str,
    pub short: &'static str,
    pub long: &'static str,
    pub example: &'static str,
    /// The heading in the help of the parent command.
    pub group: &'static str,
    /// Flags of this command and its subcommands.
    pub persistent: &'static [Flag],
    pub flags: &'static [Flag],
    pub commands: &'static [Command],
    pub arguments: Arguments,
    /// Whether the command is omitted from help.
    pub hidden: bool,
    /// Whether the usage line omits `[flags]`.
    pub bare_usage: bool,
}

impl Command {
    pub const fn new(usage: &'static str, short: &'static str) -> Command {
        Command {
            usage,
            short,
            long: "",
            example: "",
            group: "",
            persistent: &[],
            flags: &[],
            commands: &[],
            arguments: Arguments::Any,
            hidden: false,
            bare_usage: false,
        }
    }

    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    fn runs(&self) -> bool {
        self.commands.is_empty()
    }
}

#[derive(Debug)]
pub(crate) struct Program {
    pub root: Command,
    /// The headings in the help of the root command, in order; may be empty.
    pub groups: &'static [&'static str],
    /// Printed after every help text.
    pub help_footer: &'static str,
    /// Whether help consists only of the usage, without a description.
    pub help_is_usage: bool,
}

/// The `help` command of every program with subcommands.
static HELP: Command = Command {
    group: HELP_GROUP,
    ..Command::new("help [command]", "Help about any command")
};
/// The heading of `help` in programs with groups.
pub(crate) const HELP_GROUP: &str = "Utility commands";

static HELP_FLAG: Flag = Flag::bool("help", "").short('h');

/// The value of a flag, and whether it was set.
#[derive(Debug, Clone)]
struct Value {
    text: String,
    changed: bool,
}

/// A valid command line.
#[derive(Debug)]
pub(crate) struct Invocation {
    /// The names of the subcommands, without the program.
    pub path: Vec<&'static str>,
    /// The positional arguments.
    pub arguments: Vec<Vec<u8>>,
    values: BTreeMap<&'static str, Value>,
    inherited: Vec<&'static Flag>,
}

/// The result of parsing a command line.
#[derive(Debug)]
pub(crate) enum ParseResult {
    Run(Invocation),
    /// Print this help to stdout and exit with code 0.
    Help(String),
    /// Unknown help topic: print this to stderr and exit with code 0.
    UnknownTopic(String),
    /// Print the reason after `Error: ` and the hint to stderr, and exit with code 1.
    Error {
        reason: String,
        hint: String,
    },
}

impl Invocation {
    fn text_of(&self, name: &str) -> &str {
        self.values.get(name).map_or("", |value| value.text.as_str())
    }

    pub fn text(&self, name: &str) -> String {
        self.text_of(name).to_owned()
    }

    pub fn list(&self, name: &str) -> Vec<String> {
        let text = self.text_of(name);
        if text.is_empty() {
            return Vec::new();
        }
        text.split(',').map(|part| part.trim().to_owned()).collect()
    }

    pub fn bool(&self, name: &str) -> bool {
        gotext::parse_bool(self.text_of(name)).unwrap_or_default()
    }

    pub fn int(&self, name: &str) -> i64 {
        gotext::parse_int(self.text_of(name), 0).unwrap_or_default()
    }

    pub fn uint(&self, name: &str) -> u64 {
        gotext::parse_uint(self.text_of(name), 0).unwrap_or_default()
    }

    pub fn duration(&self, name: &str) -> Duration {
        gotext::parse_duration(self.text_of(name)).unwrap_or_default()
    }

    /// Whether the flag was set on the command line or, with [`Invocation::set`], by the environment.
    pub fn changed(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value.changed)
    }

    /// The flags inherited from parent commands, sorted by name.
    pub fn inherited(&self) -> &[&'static Flag] {
        &self.inherited
    }

    /// Sets a flag if the value is valid.
    pub fn set(&mut self, flag: &'static Flag, text: &str) {
        if flag.check(text).is_ok() {
            let text = text.to_owned();
            self.values.insert(flag.name, Value { text, changed: true });
        }
    }

    /// An argument as text; invalid UTF-8 is replaced.
    pub fn argument(&self, index: usize) -> String {
        self.arguments
            .get(index)
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned())
            .unwrap_or_default()
    }
}

/// A command and its parents, starting with the program.
#[derive(Clone)]
struct ResolvedCommand {
    program: &'static Program,
    chain: Vec<&'static Command>,
}

impl ResolvedCommand {
    fn command(&self) -> &'static Command {
        self.chain.last().copied().unwrap_or(&self.program.root)
    }

    fn path(&self) -> String {
        self.chain
            .iter()
            .map(|command| command.name())
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// All flags, starting with the command's own.
    fn flags(&self) -> impl Iterator<Item = &'static Flag> {
        let command = self.command();
        let persistent = self.chain.iter().flat_map(|command| command.persistent.iter());
        command.flags.iter().chain(persistent).chain([&HELP_FLAG])
    }

    fn long(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.name == name)
    }

    fn short(&self, short: char) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.short == Some(short))
    }

    fn subcommands(&self) -> Vec<&'static Command> {
        let mut commands: Vec<&'static Command> = self.command().commands.iter().collect();
        if self.chain.len() == 1 && !commands.is_empty() {
            commands.push(&HELP);
        }
        commands.sort_by_key(|command| command.name());
        commands
    }

    /// Whether this word is a flag whose value is the next word.
    fn takes_next(&self, word: &str) -> bool {
        if word.contains('=') {
            return false;
        }
        if let Some(name) = word.strip_prefix("--") {
            return self.long(name).is_none_or(|flag| flag.kind != Kind::Bool);
        }
        match word.strip_prefix('-') {
            Some(short) if word.len() == 2 => {
                let flag = short.chars().next().and_then(|short| self.short(short));
                flag.is_none_or(|flag| flag.kind != Kind::Bool)
            }
            _ => false,
        }
    }

    /// The words that are neither flags nor their values, with their positions.
    fn words(&self, line: &[Vec<u8>]) -> Vec<(usize, String)> {
        let mut words = Vec::new();
        let mut at = 0;
        while at < line.len() {
            let word = String::from_utf8_lossy(&line[at]);
            if word == "--" {
                break;
            }
            if word.starts_with('-') && self.takes_next(&word) {
                if line.len() - at <= 2 {
                    break;
                }
                at += 1;
            } else if !word.is_empty() && !word.starts_with('-') {
                words.push((at, word.into_owned()));
            }
            at += 1;
        }
        words
    }

    fn next(&self, name: &str) -> Option<&'static Command> {
        let commands = self.subcommands();
        if let Some(exact) = commands.iter().find(|command| command.name() == name) {
            return Some(exact);
        }
        let mut matches = commands.iter().filter(|command| command.name().starts_with(name));
        match (matches.next(), matches.next()) {
            (Some(only), None) => Some(only),
            _ => None,
        }
    }

    /// Finds the command and removes the names of commands from the line.
    fn find(program: &'static Program, mut line: Vec<Vec<u8>>) -> (ResolvedCommand, Vec<Vec<u8>>) {
        let mut found = ResolvedCommand {
            program,
            chain: vec![&program.root],
        };
        while let Some((at, word)) = found.words(&line).into_iter().next() {
            let Some(next) = found.next(&word) else { break };
            line.remove(at);
            found.chain.push(next);
        }
        (found, line)
    }

    /// The error for an unknown command of the program, with suggestions.
    fn unknown(&self, word: &str) -> String {
        let near: Vec<&str> = self
            .subcommands()
            .iter()
            .filter(|command| !command.hidden && command.name() != "help")
            .map(|command| command.name())
            .filter(|name| {
                strsim::levenshtein(&word.to_lowercase(), &name.to_lowercase()) <= 2
                    || name.starts_with(&word.to_lowercase())
            })
            .collect();
        let mut text = format!("unknown command {} for {}", quoted(word), quoted(&self.path()));
        if !near.is_empty() {
            text.push_str("\n\nDid you mean this?\n");
            for name in near {
                text.push_str(&format!("\t{name}\n"));
            }
        }
        text
    }
}

fn quoted(text: &str) -> String {
    gotext::quote(text.as_bytes())
}

/// Parses a command line without the program's name.
pub(crate) fn parse(program: &'static Program, line: Vec<Vec<u8>>) -> ParseResult {
    let (found, rest) = ResolvedCommand::find(program, line);

    // No subcommand has matched. The root takes no arguments, so a remaining word is an unknown command.
    if found.chain.len() == 1
        && let Some((_, word)) = found.words(&rest).into_iter().next()
    {
        let reason = found.unknown(&word);
        let program = found.path();
        let hint = format!("Run '{program} --help' for usage.\n");
        return ParseResult::Error { reason, hint };
    }

    let bad = |reason: String| {
        let hint = format!("{}\n", found.usage());
        ParseResult::Error { reason, hint }
    };
    let (mut values, arguments) = match read_flags(&found, rest) {
        Ok(read) => read,
        Err(error) => return bad(error.to_string()),
    };

    let command = found.command();
    if values.remove("help").is_some_and(|value| value.text == "true") || !command.runs() {
        return ParseResult::Help(found.help());
    }
    if std::ptr::eq(command, &HELP) {
        return help_topic(program, arguments);
    }

    let count = arguments.len();
    match command.arguments {
        Arguments::Any => {}
        Arguments::Exactly(wanted) if count == wanted => {}
        Arguments::Exactly(wanted) => return bad(format!("accepts {wanted} arg(s), received {count}")),
        Arguments::OneOf(_) if count != 1 => return bad(format!("accepts 1 arg(s), received {count}")),
        Arguments::OneOf(allowed) => {
            let given = String::from_utf8_lossy(&arguments[0]).into_owned();
            if !allowed.contains(&given.as_str()) {
                return bad(format!(
                    "invalid argument {} for {}",
                    quoted(&given),
                    quoted(&found.path())
                ));
            }
        }
    }

    let missing: Vec<String> = found
        .flags()
        .filter(|flag| flag.required && !values.get(flag.name).is_some_and(|value| value.changed))
        .map(|flag| quoted(flag.name))
        .collect();
    if !missing.is_empty() {
        return bad(format!("required flag(s) {} not set", missing.join(", ")));
    }

    let mut inherited: Vec<&'static Flag> = found.chain[..found.chain.len() - 1]
        .iter()
        .flat_map(|command| command.persistent.iter())
        .collect();
    inherited.sort_by_key(|flag| flag.name);
    ParseResult::Run(Invocation {
        path: found.chain[1..].iter().map(|command| command.name()).collect(),
        arguments,
        values,
        inherited,
    })
}

fn help_topic(program: &'static Program, words: Vec<Vec<u8>>) -> ParseResult {
    let topics: Vec<String> = words
        .iter()
        .map(|word| format!("`{}`", String::from_utf8_lossy(word)))
        .collect();
    let (found, rest) = ResolvedCommand::find(program, words);
    if found.chain.len() == 1 && !rest.is_empty() {
        let usage = found.usage();
        return ParseResult::UnknownTopic(format!("Unknown help topic [{}]\n{usage}", topics.join(" ")));
    }
    ParseResult::Help(found.help())
}

/// The parent of commands without a program.
static NO_PROGRAM: Program = Program {
    root: Command::new("", ""),
    groups: &[],
    help_footer: "",
    help_is_usage: false,
};

/// Parses a command without a program: a line of a transaction or of an interactive watch.
pub(crate) fn parse_command(command: &'static Command, line: Vec<Vec<u8>>) -> Result<Invocation, FlagError> {
    let found = ResolvedCommand {
        program: &NO_PROGRAM,
        chain: vec![command],
    };
    let (values, arguments) = read_flags(&found, line)?;
    Ok(Invocation {
        path: vec![command.name()],
        arguments,
        values,
        inherited: Vec::new(),
    })
}

/// Has pflag's wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FlagError {
    #[error("bad flag syntax: --{0}")]
    Syntax(String),
    #[error("unknown flag: --{0}")]
    Unknown(String),
    #[error("unknown shorthand flag: '{0}' in -{1}")]
    UnknownShort(char, String),
    #[error("flag needs an argument: --{0}")]
    NoValue(String),
    #[error("flag needs an argument: '{0}' in -{1}")]
    NoShortValue(char, String),
    #[error("invalid argument {} for {} flag: {reason}", quoted(.text), quoted(.name))]
    Value {
        name: String,
        text: String,
        reason: gotext::SyntaxError,
    },
}

type Flags = BTreeMap<&'static str, Value>;

fn read_flags(found: &ResolvedCommand, line: Vec<Vec<u8>>) -> Result<(Flags, Vec<Vec<u8>>), FlagError> {
    let mut values: Flags = BTreeMap::new();
    for flag in found.flags() {
        let text = flag.default.to_owned();
        values.entry(flag.name).or_insert(Value { text, changed: false });
    }

    let mut arguments = Vec::new();
    let mut line = line.into_iter();
    while let Some(bytes) = line.next() {
        let word = String::from_utf8_lossy(&bytes).into_owned();
        if word == "--" {
            arguments.extend(line);
            break;
        }
        if !word.starts_with('-') || word == "-" {
            arguments.push(bytes);
            continue;
        }

        let next = || line.next().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        match word.strip_prefix("--") {
            Some(name) => read_long_flag(found, name, next, &mut values)?,
            None => read_short_flags(found, &word[1..], next, &mut values)?,
        }
    }
    Ok((values, arguments))
}

/// Reads `name` or `name=value`. `next` takes the following word, if that is the value.
fn read_long_flag(
    found: &ResolvedCommand,
    name: &str,
    next: impl FnOnce() -> Option<String>,
    values: &mut Flags,
) -> Result<(), FlagError> {
    if name.starts_with(['-', '=']) {
        return Err(FlagError::Syntax(name.to_owned()));
    }

    let (name, given) = match name.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (name, None),
    };
    let flag = found.long(name).ok_or_else(|| FlagError::Unknown(name.to_owned()))?;
    let value = match given {
        Some(value) => value,
        None if flag.kind == Kind::Bool => "true".into(),
        None => next().ok_or_else(|| FlagError::NoValue(name.to_owned()))?,
    };
    put(values, flag, value)
}

/// Reads a group of one-letter flags. The first one with a value ends the group.
fn read_short_flags(
    found: &ResolvedCommand,
    shorts: &str,
    mut next: impl FnMut() -> Option<String>,
    values: &mut Flags,
) -> Result<(), FlagError> {
    let mut left = shorts;
    while let Some(short) = left.chars().next() {
        let flag = found
            .short(short)
            .ok_or_else(|| FlagError::UnknownShort(short, left.to_owned()))?;
        let after = &left[short.len_utf8()..];

        let value;
        // These are pflag's forms: `-f=value`, `-f`, `-fvalue` and `-f value`. A trailing `=` is not a separator.
        if let Some(given) = after.strip_prefix('=').filter(|given| !given.is_empty()) {
            value = given.to_owned();
            left = "";
        } else if flag.kind == Kind::Bool {
            value = "true".into();
            left = after;
        } else if !after.is_empty() {
            value = after.to_owned();
            left = "";
        } else {
            value = next().ok_or_else(|| FlagError::NoShortValue(short, left.to_owned()))?;
            left = "";
        }
        put(values, flag, value)?;
    }
    Ok(())
}

fn put(values: &mut Flags, flag: &'static Flag, text: String) -> Result<(), FlagError> {
    if let Err(reason) = flag.check(&text) {
        let name = match flag.short {
            Some(short) => format!("-{short}, --{}", flag.name),
            None => format!("--{}", flag.name),
        };
        return Err(FlagError::Value { name, text, reason });
    }
    let text = match values.get(flag.name) {
        // A repeated list flag appends to the list, but the first occurrence replaces the default.
        Some(before) if flag.kind == Kind::List && before.changed => format!("{},{text}", before.text),
        _ => text,
    };
    values.insert(flag.name, Value { text, changed: true });
    Ok(())
}

#[cfg(test)]
mod tests;
