//! The command line: parsing, generated documentation, and how flags override the file.
//!
//! The flags are defined with clap, but parsed in Go's syntax, so that nats-server's command lines
//! work. The file is read first, into `Settings`: its values before defaults and validation.
//! `Flags::apply` then overwrites each setting for which a flag was given.

mod definition;
mod go_syntax;
mod store;

use clap::{ArgAction, Command, CommandFactory as _, FromArgMatches as _};
use clap_complete::Shell;
use clap_mangen::roff::{Roff, roman};
use ringmesh_base::duration::quote;

pub use definition::Flags;
pub(super) use store::StoreCli;
pub use store::StoreCommand;

use super::authorization::lost::LostLogin;
use super::cluster::route_url::{RouteUrl, Url};
use super::cluster::settings::ClusterSettings;
use super::feature::Feature;
use super::redact::redact;
use super::settings::Settings;
use super::signal::SignalRequest;
use super::suspicious::unexpanded;
use super::syslog::SyslogReceiver;
use super::tls::TlsFlags;
use definition::Cli;

impl Flags {
    /// Initial settings for parsing the file, so that conflicts between credential flags and
    /// accounts are detected.
    pub(super) fn credentials(&self) -> Settings {
        Settings {
            user: self.user.clone(),
            password: self.pass.clone(),
            token: self.auth.clone(),
            ..Settings::default()
        }
    }

    /// Overrides the file's settings.
    pub(super) fn apply(&self, settings: &mut Settings) -> Result<(), String> {
        over(&mut settings.host, &self.addr);
        over(&mut settings.port, &self.port);
        over(&mut settings.server_name, &self.server_name);
        over(&mut settings.client_advertise, &self.client_advertise);
        over(&mut settings.debug, &self.debug);
        over(&mut settings.trace, &self.trace);
        // Several flags set the same settings, and the flag that is applied last wins, whatever its
        // place on the command line. The order is `-D` and `-V`, then `-DV`, `-DVV` and `-VV`. For
        // example, `-DV -D=false` enables debug logging, as in nats-server.
        for combined in [&self.debug_trace, &self.debug_trace_verbose] {
            over(&mut settings.debug, combined);
            over(&mut settings.trace, combined);
        }
        over(&mut settings.trace_verbose, &self.debug_trace_verbose);
        over(&mut settings.trace, &self.trace_verbose);
        over(&mut settings.trace_verbose, &self.trace_verbose);
        over(&mut settings.logtime, &self.logtime);
        over(&mut settings.logtime_utc, &self.logtime_utc);
        over(&mut settings.log_format, &self.log_format);
        over(&mut settings.user, &self.user);
        over(&mut settings.password, &self.pass);
        over(&mut settings.token, &self.auth);
        over(&mut settings.http_port, &self.http_port);
        over(&mut settings.https_port, &self.https_port);
        over(&mut settings.pid_file, &self.pid);
        over(&mut settings.ports_file_dir, &self.ports_file_dir);
        over(&mut settings.log_file, &self.log);
        over(&mut settings.syslog, &self.syslog);
        over(&mut settings.log_size_limit, &self.log_size_limit);
        over(&mut settings.max_traced_msg_len, &self.max_traced_msg_len);
        over(&mut settings.shards, &self.shards);
        over(&mut settings.busy_poll, &self.busy_poll);
        over(&mut settings.shard_cpus, &self.shard_cpus);
        if let Some(flag) = &self.unix_socket {
            // The flag names only the path, so a mode in the file still applies.
            settings.unix_socket.get_or_insert_with(|| flag.clone()).path.clone_from(&flag.path);
        }
        over(&mut settings.io, &self.io);
        over(&mut settings.jetstream.enabled, &self.jetstream);
        over(&mut settings.jetstream.store_dir, &self.store_dir);
        self.check_features()?;
        self.check_credentials(settings)?;
        if let Some(url) = &self.remote_syslog {
            settings.remote_syslog = SyslogReceiver::parse(url)?;
        }
        self.apply_tls(settings)?;
        self.apply_to_cluster(&mut settings.cluster)
    }

    /// Rejects a flag that needs a feature which this build lacks.
    fn check_features(&self) -> Result<(), String> {
        if self.jetstream == Some(true) && !Feature::JetStream.is_built() {
            return Err(Feature::JetStream.missing("--jetstream") + ", or remove the flag");
        }
        Ok(())
    }

    /// Keeps an empty value, as in `--auth "$TOKEN"` without the variable, from opening the server.
    fn check_credentials(&self, settings: &mut Settings) -> Result<(), String> {
        for (flag, value) in [("user", &self.user), ("auth", &self.auth)] {
            if value.as_deref() == Some("") {
                settings.lost_logins.push(LostLogin::of_empty_flag(flag));
            }
        }
        if self.pass.as_deref() == Some("")
            && settings.user.as_ref().is_some_and(|it| !it.is_empty())
        {
            return Err("flag -pass is empty, so the user's name would be enough to log in: give \
                        it a value, or leave it out"
                .into());
        }
        Ok(())
    }

    /// `--tls=false` overrides every other TLS setting.
    fn apply_tls(&self, settings: &mut Settings) -> Result<(), String> {
        if self.tls == Some(false) {
            settings.tls = None;
            return Ok(());
        }
        let flags = TlsFlags {
            cert_file: self.tlscert.as_deref(),
            key_file: self.tlskey.as_deref(),
            ca_file: self.tlscacert.as_deref(),
            verify: self.tlsverify,
        };
        if flags.is_any() || (self.tls == Some(true) && settings.tls.is_none()) {
            settings.tls = Some(flags.over(settings.tls.take())?);
        }
        Ok(())
    }

    fn apply_to_cluster(&self, cluster: &mut ClusterSettings) -> Result<(), String> {
        over(&mut cluster.name, &self.cluster_name);
        over(&mut cluster.advertise, &self.cluster_advertise);
        over(&mut cluster.no_advertise, &self.no_advertise);
        over(&mut cluster.connect_retries, &self.connect_retries);
        if let Some(text) = &self.cluster {
            cluster_listen(text, cluster)?;
        }
        if let Some(text) = &self.routes {
            let routes = routes(text)?;
            if !routes.is_empty() && !cluster.listens() && !cluster.off {
                return Err("solicited routes require cluster capabilities, e.g. --cluster".into());
            }
            cluster.routes = Some(routes);
        }
        if self.cluster.as_ref().is_some_and(|url| !url.contains('@')) {
            share_login(cluster);
        }
        Ok(())
    }
}

/// Overrides a setting if its flag was given.
fn over<T: Clone>(slot: &mut Option<T>, value: &Option<T>) {
    if value.is_some() {
        slot.clone_from(value);
    }
}

/// Gives the file's login to the routes that have none.
///
/// On nats-server, a `--cluster` URL without credentials removes those of the file, so its routes
/// need none in their URLs. We keep the listener closed, and such a cluster must still form.
fn share_login(cluster: &mut ClusterSettings) {
    let is_hash = cluster.password.as_deref().is_some_and(ringmesh_auth::is_bcrypt);
    if is_hash || cluster.user.as_ref().is_none_or(String::is_empty) {
        return;
    }
    for route in cluster.routes.iter_mut().flatten().filter(|route| route.user.is_none()) {
        route.user.clone_from(&cluster.user);
        route.password.clone_from(&cluster.password);
    }
}

/// Applies `--cluster`. The URL replaces the listen address and, if it has any, the route
/// credentials. An empty value disables clustering.
fn cluster_listen(text: &str, cluster: &mut ClusterSettings) -> Result<(), String> {
    if text.is_empty() {
        cluster.off = true;
        return Ok(());
    }
    // Port -1 (ephemeral) is not valid in a URL, so handle it separately.
    let any_port = text.strip_suffix(":-1");
    let url = Url::parse(&any_port.map_or_else(|| text.to_owned(), |text| format!("{text}:0")))?;
    if url.user.is_none() && text.contains('@') {
        return Err(format!("invalid URL {}: write it as {LISTEN_URL}", quote(&redact(text))));
    }
    let (host, port) = url.host_and_port().map_err(|why| match url.user {
        // An unescaped `#` or `/` in the password makes a part of it the host.
        Some(_) => format!("invalid URL {}: write it as {LISTEN_URL}", quote(&redact(text))),
        None => why,
    })?;
    cluster.host = Some(host.to_owned());
    cluster.port = Some(match any_port {
        Some(_) => -1,
        None => {
            port.parse().map_err(|_| format!("invalid port {} in {}", quote(port), redact(text)))?
        }
    });
    match (url.user, url.password) {
        (None, _) => {}
        (Some(user), Some(password)) if !password.is_empty() => {
            cluster.user = Some(user);
            cluster.password = Some(password);
        }
        (Some(_), _) => return Err("expected cluster password to be set".into()),
    }
    Ok(())
}

const LISTEN_URL: &str =
    "nats://user:password@host:port, with special characters in the password percent-encoded";

/// Parses the comma-separated URLs of `--routes`.
fn routes(text: &str) -> Result<Vec<RouteUrl>, String> {
    let mut routes: Vec<RouteUrl> = Vec::new();
    // A script that appends "URL," for each server leaves an empty item.
    for url in text.split(',').filter(|url| !url.trim().is_empty()) {
        let route = RouteUrl::parse(url).map_err(|error| error.describe_route(url))?;
        if !routes.contains(&route) {
            routes.push(route);
        }
    }
    Ok(routes)
}

/// The parsed command line.
#[derive(Debug, PartialEq)]
pub(super) enum CommandLine {
    /// Start, or with `check` stop short of that. `warnings` are about the flags.
    Run { flags: Box<Flags>, config: Option<String>, check: bool, warnings: Vec<String> },
    /// `--signal`.
    Signal(SignalRequest),
    /// `--version`.
    Version,
    /// `--help`.
    Help,
    /// `--help_tls`: the text to print.
    Print(String),
    /// `--completions` or `--man`.
    Manual(Manual),
    /// `--doctor`, with the flags and the file of the server that the host is checked for.
    Doctor(Box<Flags>, Option<String>),
    /// An error: print it and exit with 1.
    Failed(String),
}

/// Parses the arguments that follow the program's name.
pub(super) fn parse(program: &'static str, args: &[String]) -> CommandLine {
    // `word` is the first argument that is not a flag, as in `ringmesh version`.
    let (matches, word) = match go_syntax::parse(Cli::command(), args) {
        Ok(parsed) => parsed,
        // nats-server prints its whole help and exits with 0. That pushes the error off the screen,
        // and a service manager takes it for success.
        Err(text) => return CommandLine::Failed(format!("{text} (see {program} --help)")),
    };
    let cli = Cli::from_arg_matches(&matches).expect("the matches come from the same definition");
    if cli.version {
        CommandLine::Version
    } else if cli.help {
        CommandLine::Help
    } else if cli.help_tls {
        CommandLine::Print(TLS_HELP.to_owned())
    } else if cli.test_reload.as_ref().is_some_and(|path| !path.is_empty()) {
        let remedy = "check the new file with -t, a reload that is refused changes nothing";
        CommandLine::Failed(format!("flag -test_reload is not supported yet: {remedy}"))
    } else if cli.doctor {
        CommandLine::Doctor(Box::new(cli.flags), cli.config.filter(|path| !path.is_empty()))
    } else if cli.man {
        CommandLine::Manual(Manual { program, shell: None })
    } else if let Some(shell) = cli.completions {
        CommandLine::Manual(Manual { program, shell: Some(shell) })
    } else if let Some(word) = word {
        match word.to_lowercase().as_str() {
            "version" => CommandLine::Version,
            "help" => CommandLine::Help,
            _ => CommandLine::Failed(format!("unrecognized command: {}", quote(&redact(word)))),
        }
    } else if let Some(signal) = cli.signal.as_ref().filter(|text| !text.is_empty()) {
        SignalRequest::parse(signal).map_or_else(CommandLine::Failed, CommandLine::Signal)
    } else {
        let warnings = warnings(&cli);
        let config = cli.config.filter(|path| !path.is_empty());
        CommandLine::Run { flags: Box::new(cli.flags), config, check: cli.check, warnings }
    }
}

/// A warning for each flag that is ignored, or whose value is hardly meant.
fn warnings(cli: &Cli) -> Vec<String> {
    let mut warnings = Vec::new();
    if cli.profile.is_some_and(|port| port != 0) {
        warnings.push("warning: flag -profile is ignored: leave it out, and use perf".to_owned());
    }
    let Flags { store_dir, log, pid, ports_file_dir, .. } = &cli.flags;
    let paths =
        [("store_dir", store_dir), ("log", log), ("pid", pid), ("ports_file_dir", ports_file_dir)];
    for (flag, path) in paths {
        let doubt = path.as_deref().and_then(unexpanded);
        warnings.extend(doubt.map(|doubt| format!("warning: flag -{flag} {doubt}")));
    }
    warnings
}

/// The command as it is documented, with switches that show no value.
fn documented(program: &'static str) -> Command {
    Cli::command().name(program).mut_args(|arg| {
        if go_syntax::is_switch(&arg) {
            arg.action(ArgAction::SetTrue).value_name(None)
        } else {
            arg
        }
    })
}

/// The text of `--help`.
pub(super) fn usage(program: &'static str) -> String {
    documented(program).render_help().to_string()
}

/// A request for the man page, or for the completions of a shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manual {
    program: &'static str,
    shell: Option<Shell>,
}

impl Manual {
    /// The text to print. It also covers `tools`, the subcommands that other crates define.
    pub fn render(&self, tools: &[Command]) -> String {
        let program = self.program;
        if let Some(shell) = self.shell {
            return completions(program, shell, tools);
        }
        if tools.is_empty() {
            return man_page(program);
        }
        let tools = Command::new(program).bin_name(program).subcommands(tools);
        man_page(program) + &man_section("OTHER COMMANDS", tools)
    }
}

fn completions(program: &'static str, shell: Shell, tools: &[Command]) -> String {
    let mut script = Vec::new();
    let store = Feature::JetStream.is_built().then(|| StoreCli::documented().name("store"));
    let mut command = documented(program).subcommands(store).subcommands(tools);
    clap_complete::generate(shell, &mut command, program, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

fn man_page(program: &'static str) -> String {
    // The generator omits aliases, of which `-js` and `-sd` are the usual spellings.
    let command = documented(program).mut_args(|arg| match arg.get_visible_aliases() {
        Some(aliases) if !aliases.is_empty() => {
            let help = arg.get_help().cloned().unwrap_or_default();
            let help = format!("{help} [alias: --{}]", aliases.join(", --"));
            arg.help(help)
        }
        Some(_) | None => arg,
    });
    let mut page = Vec::new();
    clap_mangen::Man::new(command).render(&mut page).expect("writing to a vector cannot fail");
    let mut page = String::from_utf8_lossy(&page).into_owned();
    if Feature::JetStream.is_built() {
        let store = StoreCli::documented().bin_name(format!("{program} store"));
        page += &man_section("STORE COMMANDS", store);
    }
    page
}

/// A section of the man page with the help of each subcommand. `clap_mangen` would instead refer to
/// a separate page for each subcommand.
fn man_section(title: &str, command: Command) -> String {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let mut section = Roff::new();
    section.control("SH", [title]);
    for subcommand in command.get_subcommands_mut().filter(|command| !command.is_hide_set()) {
        section.control("SS", subcommand.get_bin_name()).control("nf", []);
        for line in subcommand.render_help().to_string().lines() {
            section.text([roman(line)]);
        }
        section.control("fi", []);
    }
    section.to_roff()
}

/// The text that `--help_tls` shows.
const TLS_HELP: &str = r#"
TLS between servers is specified in the cluster section of a configuration file:

    cluster {
        tls {
            cert_file: "./certs/server-cert.pem"
            key_file:  "./certs/server-key.pem"
            ca_file:   "./certs/ca.pem"
            verify:    true
            timeout:   2
        }
    }

TLS for clients is specified by the flags --tlscert and --tlskey, or by a top-level tls block,
which also accepts these options:

    tls {
        cert_file: "./certs/server-cert.pem"
        key_file:  "./certs/server-key.pem"
        verify_and_map: true        # map client certificates to users
        handshake_first: auto       # allow the TLS handshake before INFO
        min_version: "1.3"
        connection_rate_limit: 500  # handshakes per second
    }

"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_supported_flag_is_in_the_help_the_man_page_and_the_completions() {
        let mut texts = vec![usage("ringmesh"), man_page("ringmesh").replace("\\-", "-")];
        texts.extend([Shell::Bash, Shell::Zsh].map(|shell| completions("ringmesh", shell, &[])));
        for arg in Cli::command().get_arguments().filter(|arg| !arg.is_hide_set()) {
            assert!(arg.get_help().is_some(), "{} has no help", arg.get_id());
            for long in arg.get_long_and_visible_aliases().unwrap_or_default() {
                for text in &texts {
                    assert!(text.contains(&format!("--{long}")), "--{long} is not in\n{text}");
                }
            }
        }
        assert!(texts[0].lines().all(|line| line.len() <= 100), "{}", texts[0]);
    }

    #[test]
    fn the_store_commands_are_in_the_man_page_and_the_completions() {
        let page = man_page("ringmesh").replace("\\-", "-");
        let scripts =
            [Shell::Bash, Shell::Fish, Shell::Zsh].map(|shell| completions("ringmesh", shell, &[]));
        for command in StoreCli::command().get_subcommands() {
            assert!(page.contains(&format!("ringmesh store {}", command.get_name())), "{page}");
            let flags = command.get_arguments().filter_map(clap::Arg::get_long);
            for word in flags.chain([command.get_name()]) {
                assert!(scripts.iter().chain([&page]).all(|text| text.contains(word)), "{word}");
            }
        }
    }

    #[test]
    fn values_are_passed_through_whatever_they_look_like() {
        for value in ["", "-", "--", "-D", "--help", "=x", "a=b", " "] {
            for name in ["-n", "--name", "-server_name"] {
                let expected = Flags { server_name: Some(value.into()), ..Flags::default() };
                let expected = CommandLine::Run {
                    flags: Box::new(expected),
                    config: None,
                    check: false,
                    warnings: Vec::new(),
                };
                for args in [vec![name.into(), value.into()], vec![format!("{name}={value}")]] {
                    assert_eq!(parse("ringmesh", &args), expected, "{args:?}");
                }
            }
        }
    }
}
