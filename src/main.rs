//! The `ringmesh` executable: parses the command line and runs the server.

#![forbid(unsafe_code)]

use std::io::Write;
use std::process::ExitCode;

// Links the library whose functions `Mimalloc` calls.
use libmimalloc_sys as _;
use ringmesh_config::Invocation;
use ringmesh_ring::{Heap, Mimalloc};
use ringmesh_server::{doctor, run_store_command, signals};

/// mimalloc serves small allocations; docs/internals/decisions.md has the reasons for that
/// choice. `Heap` maps large allocations separately, so that they grow without being copied.
#[global_allocator]
static ALLOCATOR: Heap<Mimalloc> = Heap(Mimalloc);

// `ringmesh migrate` is optional. `run` executes it, and `render` adds it to the manual. A build
// without the feature gets the second module, whose `run` only reports that it is missing.
#[cfg(feature = "migrate")]
mod migrate {
    pub(crate) use ringmesh_migrate::run;

    pub(crate) fn render(manual: &ringmesh_config::Manual) -> String {
        manual.render(&[ringmesh_migrate::command()])
    }
}

#[cfg(not(feature = "migrate"))]
mod migrate {
    use ringmesh_config::{Feature, Manual};

    pub(crate) fn run(program: &str, _: Vec<std::ffi::OsString>) -> u8 {
        super::exit_code(program, Err(Feature::Migrate.missing("`migrate`")))
    }

    pub(crate) fn render(manual: &Manual) -> String {
        manual.render(&[])
    }
}

fn main() -> ExitCode {
    // Lets an idle server return free memory to the kernel.
    ALLOCATOR.enable_trim();
    // A static binary can crash if a name lookup loads the host's NSS modules.
    if cfg!(target_feature = "crt-static") {
        ringmesh_ring::use_builtin_name_lookup();
    }
    let program = program();
    let commit = option_env!("RINGMESH_COMMIT").filter(|commit| !commit.is_empty());
    // `ringmesh migrate` is a NATS client, and shares neither options nor threads with the server.
    if std::env::args_os().nth(1).is_some_and(|word| word == "migrate") {
        return ExitCode::from(migrate::run(&program, std::env::args_os().skip(2).collect()));
    }
    ExitCode::from(match ringmesh_config::command_line(std::env::args_os()) {
        Invocation::Run(loaded) => {
            for warning in &loaded.warnings {
                print(&mut std::io::stderr(), &format!("{warning}\n"));
            }
            ringmesh_server::run(*loaded, &program, commit).unwrap_or_else(|text| {
                print(&mut std::io::stderr(), &format!("{text}\n"));
                1
            })
        }
        Invocation::Check(loaded) => {
            let name = ringmesh_config::program_name(Some(&program));
            let checked = ringmesh_server::check(&loaded.options).map(|warnings| {
                let warnings = warnings.iter().map(|text| format!("warning: {text}"));
                for warning in loaded.warnings.iter().cloned().chain(warnings) {
                    print(&mut std::io::stderr(), &format!("{warning}\n"));
                }
                let path = loaded.config_file.unwrap_or_default();
                let digest = loaded.digest.unwrap_or_default();
                let verdict = format!("configuration file {} is valid ({digest})", path.display());
                print(&mut std::io::stderr(), &format!("{name}: {verdict}\n"));
            });
            exit_code(name, checked)
        }
        Invocation::Exit { stdout, stderr, code } => {
            print(&mut std::io::stderr(), &stderr);
            print(&mut std::io::stdout(), &stdout);
            code
        }
        Invocation::Version => {
            let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
            let version = env!("CARGO_PKG_VERSION");
            print(&mut std::io::stdout(), &format!("ringmesh: v{version}{commit}\n"));
            0
        }
        Invocation::Manual(manual) => {
            print(&mut std::io::stdout(), &migrate::render(&manual));
            0
        }
        Invocation::Doctor(options) => {
            let (text, can_serve) = doctor::examine(&options);
            print(&mut std::io::stdout(), &text);
            u8::from(!can_serve)
        }
        Invocation::Signal(request) => exit_code(&program, signals::send(&request, &program)),
        Invocation::Store(command, encryption) => {
            exit_code(&program, run_store_command(&command, encryption))
        }
    })
}

/// Prints the error of a command, if there is one.
fn exit_code(program: &str, result: Result<(), String>) -> u8 {
    let Err(text) = result else { return 0 };
    print(&mut std::io::stderr(), &format!("{program}: {text}\n"));
    1
}

/// The name this program was started under.
fn program() -> String {
    let first = std::env::args_os().next().unwrap_or_default();
    let name = std::path::Path::new(&first).file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Writes `text`, ignoring errors such as a closed pipe.
fn print(out: &mut impl Write, text: &str) {
    let _ = out.write_all(text.as_bytes());
}
